"""An alias of ``python -m bench production``."""

from bench.__main__ import run_alias

if __name__ == "__main__":
    run_alias("production")
