"""Kill ZooKeeper and trioquorum servers at random under load, and restart each as the other implementation.

``python -m tests.compatibility.interop.java_kills --rounds 20 --seed 1``
"""

import argparse
import random
import tempfile
import time
from functools import partial
from pathlib import Path

from tests.kit.launcher import wait_until
from tests.kit.load import Load
from tests.kit.mixed import MixedEnsemble


def _written(load: Load, enough: int) -> bool:
    return load.acknowledged >= enough


def play(folder: Path, rounds: int, rng: random.Random) -> int:
    """In each round, switch one server's implementation and possibly kill another; return the number of kills.

    Raises:
        AssertionError: an acknowledged write is lost, the servers differ, or the ensemble did not recover.
    """
    killed = 0
    with MixedEnsemble(folder, {1: "java", 2: "ours", 3: "java"}) as ensemble:
        ensemble.start().wait_serving()
        load = Load(ensemble, writers=3)
        with load:
            for number in range(rounds):
                time.sleep(rng.uniform(0, 1))
                changing, other = rng.sample(list(ensemble.kinds), 2)
                ensemble.kill(changing)
                killed += 1
                ensemble.become(changing, "ours" if ensemble.kinds[changing] == "java" else "java")
                if rng.random() < 0.5:
                    # While the first one starts, is elected or takes the history over.
                    time.sleep(rng.uniform(0, 3))
                    ensemble.kill(other)
                    killed += 1
                    time.sleep(rng.uniform(0, 1))
                    ensemble.start(other)
                ensemble.wait_serving()
                enough = load.acknowledged + 10
                wait_until("clients write again", partial(_written, load, enough))
                print(f"round {number + 1}: {ensemble.kinds}, {load.acknowledged} writes", flush=True)
        ensemble.wait_equal()
        first, *others = ensemble.trees()
        assert all(tree == first for tree in others)
        assert load.check(first) == []
    return killed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--seed", type=int, default=1)
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        killed = play(Path(folder), given.rounds, random.Random(given.seed))
    print(f"{killed} servers were killed in {given.rounds} rounds, and nothing was lost")


if __name__ == "__main__":
    main()
