"""The commits of earlier versions, for the tests that run one beside the current product."""

import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

COMMITS = {
    "0.9.0": "5257e6c7dd003766c5230ad8271696fe75d182dc",
    "0.8.0": "fad8e20bfb42ad3506e4be70c73b7ba06f64af3b",
    "0.7.0": "87f011d27db433ab861ab797ad074dbabb048958",
    "0.6.0": "f4e320d87209186cb2800a9c3df48e19c33125c6",
    "0.5.1": "9b42003b2ce3e7a0cff4a6ce24a5af9e1d47a894",
    "0.5.0": "70616abddd62aa1d391051500ea67723a9860801",
    "0.4.0": "1643a6a3dd19f95654108e7522149f8d4f36ce23",
    "0.3.0": "b6b8e3ff60158ca5a4003ce55bcdd7381a04558c",
    "0.2.0": "9db0a88a1220d62e7bfd52ffc0bbf771c73cc57e",
    "0.1.0": "7adedfa0feca5ad045c7dc4eb8471e95c2596a6b",
    "before term ids": "f0e7a3bf5b740087d440c074cee28c49a023e72c",
    "before resizable clusters": "29d212457bde4506f37c6674d1796702474b9053",
    "before confirmed syncs": "9f300a8f43d622a003e7d7332093664fe54e3683",
    "first of format 1": "7e5fbe39665ee60189da2e97295592f773b2fe3d",
}
"""The releases, and then the unreleased versions at which the protocol or the disk format changed."""


def extract_source(version, directory):
    """Write the packages of an earlier version into an existing directory, and return the directory.

    Skips the test if the commit is missing, as it is in a source archive or a shallow clone.
    """
    commit = COMMITS[version]
    if not shutil.which("git") or subprocess.call(["git", "cat-file", "-e", commit], cwd=ROOT):
        pytest.skip(f"needs a clone with the full history, for commit {commit[:8]} ({version})")
    archive = subprocess.check_output(["git", "archive", commit, "trioquorum", "transports"], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
    return directory
