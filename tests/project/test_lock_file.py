"""The lock file pins every declared dependency, and only CI insists on it."""

import os
import shutil
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[2]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
PROJECT = PYPROJECT["project"]
PYTHONS = [each.split()[-1] for each in PROJECT["classifiers"] if "Python :: 3." in each]
LOCK = (ROOT / "ops/ci/constraints.txt").read_text("utf-8")


def locked_versions(python):
    environment = {"python_version": python, "python_full_version": f"{python}.0"}
    pins = [Requirement(line) for line in LOCK.splitlines() if not line.startswith("#")]
    applicable = [pin for pin in pins if pin.marker is None or pin.marker.evaluate(environment)]
    return {pin.name: str(pin.specifier).removeprefix("==") for pin in applicable}


@pytest.mark.completeness
@pytest.mark.parametrize("python", PYTHONS)
def test_every_dependency_is_locked_within_its_range(python):
    versions = locked_versions(python)
    groups = (
        PYPROJECT["build-system"]["requires"],
        PROJECT["dependencies"],
        *PROJECT["optional-dependencies"].values(),
        *PYPROJECT["dependency-groups"].values(),
    )
    for requirement in (Requirement(each) for group in groups for each in group):
        version = versions.get(canonicalize_name(requirement.name))
        assert version, f"{requirement} is not locked; run ops/ci/lock"
        assert requirement.specifier.contains(version, prereleases=True), "run ops/ci/lock"


def test_lock_file_names_no_package_index():
    assert "://" not in LOCK


def write_wheel(directory, version):
    with zipfile.ZipFile(directory / f"example-{version}-py3-none-any.whl", "w") as wheel:
        info = f"example-{version}.dist-info"
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: example\nVersion: {version}\n")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        wheel.writestr(f"{info}/RECORD", "")


@pytest.mark.slow
@pytest.mark.realtime
@pytest.mark.parametrize(
    ("locked", "variables", "installed", "is_reported"),
    [
        pytest.param(1, {}, ["example-1"], False, id="locked"),
        pytest.param(1, {"UNPINNED": "1"}, ["example-2"], False, id="unpinned"),
        pytest.param(3, {}, ["example-2"], True, id="unavailable"),
        pytest.param(3, {"CI": "1"}, [], True, id="unavailable in CI"),
    ],
)
def test_installer_prefers_the_locked_version(tmp_path, locked, variables, installed, is_reported):
    scripts, target = tmp_path / "a checkout/ops/ci", tmp_path / "installed"
    scripts.mkdir(parents=True)
    installer = shutil.copy(ROOT / "ops/ci/pip_install", scripts)
    (scripts / "constraints.txt").write_text(f"example=={locked}\n")
    for version in (1, 2):
        write_wheel(tmp_path, version)
    command = [installer, sys.executable, "--no-index", "--find-links", tmp_path, "--target", target, "example"]
    command.append("--no-warn-conflicts")  # pip would read the requirements of every package in this environment.
    environment = os.environ | {"CI": "", "UNPINNED": ""} | variables
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == (0 if installed else 1), result.stderr
    assert [each.stem for each in target.glob("*.dist-info")] == installed
    assert ("cannot install the versions in" in result.stderr) is is_reported
