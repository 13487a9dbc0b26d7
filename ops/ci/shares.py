"""Shows where CI's time has grown: ``python ops/ci/shares.py DIRECTORY``, with the results of a whole ``.ci/run``.

It compares each step's and each test file's share of the time with ``shares.json``, which ``--record`` rewrites. Shares
depend little on the machine, unlike seconds. No result fails CI.
"""

import argparse
import json
from collections import Counter
from pathlib import Path
from typing import Final

RECORD: Final = Path(__file__).with_name("shares.json")
RECORDED_PERCENT_MIN: Final = 0.1
"""Smaller shares are noise. They are not recorded, and count as this much."""
ROWS: Final = 5


def read_seconds(directory: Path) -> dict[str, Counter[str]]:
    """Return the seconds of each step, and those of each test file over all steps."""
    steps = Counter({file.stem: int(file.read_text("utf-8")) for file in directory.glob("*.seconds")})
    milliseconds = Counter[str]()
    for file in directory.glob("*.durations"):
        for line in file.read_text("utf-8").splitlines():
            seconds, _, test = line.partition("\t")
            milliseconds[test.partition("::")[0]] += round(1000 * float(seconds))
    return {"steps": steps, "test files": Counter({name: total // 1000 for name, total in milliseconds.items()})}


def to_shares(seconds: Counter[str]) -> dict[str, float]:
    """Return each name's share in percent, without the smallest ones."""
    shares = {name: round(100 * value / max(seconds.total(), 1), 1) for name, value in sorted(seconds.items())}
    return {name: share for name, share in shares.items() if share > RECORDED_PERCENT_MIN}


def describe_growth(seconds: Counter[str], recorded: dict[str, float]) -> list[str]:
    """Return a line for each of the names whose share has grown most."""
    shares = to_shares(seconds)
    growth = {name: share - recorded.get(name, RECORDED_PERCENT_MIN) for name, share in shares.items()}
    grown = sorted((name for name in growth if growth[name] > 0), key=growth.__getitem__, reverse=True)
    return [f"  {growth[name]:+5.1f} to {shares[name]:4.1f} % {seconds[name]:5} s  {name}" for name in grown[:ROWS]]


def main() -> None:
    """Print the growth, or record the shares."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--record", action="store_true", help="make this run the reference")
    options = parser.parse_args()
    seconds = read_seconds(options.directory)
    if options.record:
        shares = {kind: to_shares(each) for kind, each in seconds.items()}
        RECORD.write_text(json.dumps(shares, indent=1) + "\n", "utf-8")
        return
    recorded = json.loads(RECORD.read_text("utf-8"))
    for kind, each in seconds.items():
        print(f"The {kind} whose share of the time has grown most since {RECORD.name} was recorded:")
        print("\n".join(describe_growth(each, recorded[kind])) or "  none")


if __name__ == "__main__":
    main()
