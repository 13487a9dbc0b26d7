"""Each procedure in ``credentials.md`` has a test on real servers that is named after its heading."""

import re

import pytest

from tests.project.docs.pages import ROOT, read


@pytest.mark.completeness
def test_every_procedure_has_a_test():
    headings = re.findall(r"(?m)^### (.*)", read("ops/docs/credentials.md"))
    names = {"_".join(re.findall(r"\w+", heading.lower().replace("'", ""))) for heading in headings}
    files = (ROOT / "tests/compatibility/interop/credentials").glob("test_*.py")
    assert names
    assert names <= {name for file in files for name in re.findall(r"(?m)^def test_(\w+)", file.read_text())}
