"""An alias of ``python -m bench publish``."""

from bench.__main__ import run_alias

if __name__ == "__main__":
    run_alias("publish")
