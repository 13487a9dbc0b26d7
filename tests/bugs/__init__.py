"""Planted bugs, which show that the checkers can fail.

``catalogue/`` lists the bugs by subject. Each is a ``Bug`` (``planting.py``), which consists of edits of the product's
source and of the checkers that must catch it (``checkers.py``). The name of its variable is the name of the bug.

If you change code that a bug edits, ``ops/check --fast`` names that bug. Update its edit, and run
``ops/test --nightly tests/bugs -k NAME``.
"""
