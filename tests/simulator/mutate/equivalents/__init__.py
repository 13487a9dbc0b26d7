"""The mutants of the core that cannot change what the product does, each with a model-written reason.

``PACKAGE.MODULE.toml`` has one ``[[mutant]]`` table for each of them, with its ``function``, its ``change`` as the tool
prints it, and the ``reason``. A reason must show that no reachable state tells the mutant from the original; that no
test fails is not one.
"""

import tomllib
from pathlib import Path


def read_equivalents() -> dict[str, str]:
    """Return the reason for each equivalent mutant, by its name."""
    reasons = {}
    for file in sorted(Path(__file__).parent.glob("*.toml")):
        module = f"trioquorum/{file.stem.replace('.', '/')}.py"
        for mutant in tomllib.loads(file.read_text(encoding="utf-8"))["mutant"]:
            reasons[f"{module}: {mutant['function']}: {mutant['change']}"] = mutant["reason"]
    return reasons
