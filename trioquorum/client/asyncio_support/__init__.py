"""Gives the client on asyncio the cancellation that it has on Trio. Imported only when a program runs on asyncio.

``tasks.py`` protects the client's own tasks. ``scopes.py`` cancels the program's code once, and ``backstop.py`` ends
code that continues after that.
"""
