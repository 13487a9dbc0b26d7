"""An alias of ``python -m bench cores``."""

from bench.__main__ import run_alias

if __name__ == "__main__":
    run_alias("cores")
