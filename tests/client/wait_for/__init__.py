"""Tests of the cancellations that Python 3.11's ``wait_for`` drops. Delete them when support for it ends."""
