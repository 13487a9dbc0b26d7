"""Where the ``trioquorum`` command begins: it minds signals first, as loading the rest takes a moment.

So this module imports next to nothing.
"""

import os
import signal
import sys


def main() -> None:
    """Entry point of the ``trioquorum`` command.

    Until a server minds signals itself there is nothing to end in order, and it leaves at once. Without a handler the
    first process of a container would not even get SIGTERM.
    """
    serving = sys.argv[1:2] == ["serve"]

    def leave(number: int, frame: object) -> None:
        del frame
        os._exit(0 if serving else 128 + number)

    for number in (signal.SIGINT, signal.SIGTERM):
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, leave)
    from trioquorum.cli.commands import app

    if not serving and signal.getsignal(signal.SIGINT) is leave:
        signal.signal(signal.SIGINT, signal.default_int_handler)  # other commands clean up after themselves
    app()
