"""``trioquorum lock``: runs a command under a lock. It needs process groups, so it does not work on Windows."""
