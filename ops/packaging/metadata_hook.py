"""Hatchling metadata hook: derives the project URLs and the PyPI description from ``repository`` in ``pyproject.toml``.

The README's relative links would lead nowhere on PyPI. They become links into the tagged release; while the project has
no public address, they are reduced to their text. A reader on PyPI has no checkout, so the README's instructions for a
checkout are replaced too.
"""

import contextlib
import re
from pathlib import Path
from typing import Any

from hatchling.metadata.plugin.interface import MetadataHookInterface

_TARGET = r"\((?!\w+:)([^)\s]+)\)"
IMAGE = re.compile(rf"!\[([^\]]*)\]{_TARGET}")
LINK = re.compile(rf"(?<!!)\[((?:[^\[\]]|\[[^\]]*\])*)\]{_TARGET}")
CODE_BLOCK = re.compile(r"(^```.*?^```$)", re.DOTALL | re.MULTILINE)
CHECKOUT_INSTRUCTIONS = re.compile(r"<!-- checkout instructions.*?<!-- end of checkout instructions -->", re.DOTALL)
PYPI_INSTRUCTIONS = """\
You need Python 3.15 or newer. Run these commands in a virtual environment:

```sh
pip install 'trioquorum[testing]'
trioquorum ensemble  # runs three servers until Ctrl-C
```

Save this program as `hello.py`, and run `python hello.py` in a second terminal:

{program}"""


def description(readme: str, repository: str, version: str) -> str:
    """Return the README with the instructions for PyPI, and without relative links or images."""

    def image(found: re.Match[str]) -> str:
        return f"![{found[1]}]({repository}/raw/v{version}/{found[2]})" if repository else ""

    def link(found: re.Match[str]) -> str:
        path = f"README.md{found[2]}" if found[2].startswith("#") else found[2]
        return f"[{found[1]}]({repository}/blob/v{version}/{path})" if repository else found[1]

    def instructions(found: re.Match[str]) -> str:
        (program,) = (block for block in CODE_BLOCK.findall(found[0]) if block.startswith("```python"))
        return PYPI_INSTRUCTIONS.format(program=program)

    parts = CODE_BLOCK.split(CHECKOUT_INSTRUCTIONS.sub(instructions, readme))
    parts[::2] = [LINK.sub(link, IMAGE.sub(image, text)) for text in parts[::2]]
    return "".join(parts)


def urls(repository: str, version: str) -> dict[str, str]:
    """Return the project URLs; none without a public address."""
    if not repository:
        return {}
    return {
        "Homepage": repository,
        "Source": repository,
        "Documentation": f"{repository}/tree/v{version}/ops/docs",
        "Changelog": f"{repository}/blob/v{version}/CHANGELOG.md",
        "Issues": f"{repository}/issues",
    }


class ProjectLinks(MetadataHookInterface):
    """Fills in the dynamic fields ``readme`` and ``urls``."""

    def update(self, metadata: dict[str, Any]) -> None:
        """Set both fields in the ``[project]`` table."""
        with contextlib.suppress(OSError):  # Remove the bytecode that importing this file left in the source tree.
            if __spec__ and __spec__.cached:
                Path(__spec__.cached).unlink()
                Path(__spec__.cached).parent.rmdir()
        repository = self.config["repository"].rstrip("/")
        source = Path(self.root, "trioquorum/__init__.py").read_text("utf-8")
        (version,) = re.findall(r'^__version__ = "(.+)"', source, re.MULTILINE)
        readme = Path(self.root, "README.md").read_text("utf-8")
        metadata["readme"] = {"content-type": "text/markdown", "text": description(readme, repository, version)}
        metadata["urls"] = urls(repository, version)
