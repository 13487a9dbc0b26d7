"""The build hooks: a pure wheel unless compilation is requested, and metadata that works on PyPI."""

import importlib.util
import os
import re
import shutil
import subprocess
import sys
import tomllib
import types
import zipfile
from pathlib import Path

import pytest
from packaging.version import Version

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


def lower_bound(name: str) -> str:
    return dict(each.split(">=") for each in PROJECT["dependencies"])[name]


def make_wheel(folder: Path, **settings: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "pip", "wheel", "--no-deps", "--wheel-dir", folder, ROOT]
    return subprocess.run(command, env=os.environ | settings, capture_output=True, text=True, check=False)


def load_hook(file: Path, monkeypatch: pytest.MonkeyPatch) -> types.ModuleType:
    """Import a hook without hatchling, which only build environments have."""
    for kind, base in (("builders.hooks", "BuildHookInterface"), ("metadata", "MetadataHookInterface")):
        package = ""
        for part in f"hatchling.{kind}.plugin.interface".split("."):
            package = f"{package}.{part}".removeprefix(".")
            monkeypatch.setitem(sys.modules, package, types.ModuleType(package))
        vars(sys.modules[package])[base] = list
    spec = importlib.util.spec_from_file_location(file.stem, file)
    hook = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(hook)
    return hook


def test_hook_cleanup_works_without_dunder_cached(tmp_path, monkeypatch):
    copy = tmp_path / "build_hook.py"
    shutil.copy(ROOT / "ops/packaging/build_hook.py", copy)
    hook = load_hook(copy, monkeypatch)
    vars(hook).pop("__cached__", None)
    Path(hook.__spec__.cached).parent.mkdir(exist_ok=True)
    Path(hook.__spec__.cached).touch()
    hook.CompiledWheel().initialize("editable", {})
    assert list(tmp_path.iterdir()) == [copy]


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"TRIOQUORUM_COMPILE": "1", "CC": "no-such-cc -O2"}, r"=1, but there is no C compiler \(no-such-cc\)"),
        ({"TRIOQUORUM_COMPILE": "1", "CC": "false"}, r"=1, but the C compiler \(false\) does not work"),
        ({"TRIOQUORUM_COMPILE": "yes"}, "=yes is invalid; use 1"),
    ],
)
def test_requested_compilation_never_falls_back_to_pure_python(settings, message, monkeypatch):
    for name, value in settings.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(SystemExit, match=message):
        load_hook(ROOT / "ops/packaging/build_hook.py", monkeypatch).CompiledWheel().dependencies()


@pytest.mark.realtime
def test_compiled_wheel_has_the_dependencies_of_the_source_archive(tmp_path, monkeypatch):
    """PEP 643 forbids additional bounds, so the modules must be compiled for the oldest librt that is allowed."""
    (tmp_path / "ops/packaging").mkdir(parents=True)
    (tmp_path / "ops/packaging/compiling.py").touch()  # Compiling takes minutes, and does not affect the metadata.
    monkeypatch.setenv("TRIOQUORUM_COMPILE", "1")
    module = load_hook(ROOT / "ops/packaging/build_hook.py", monkeypatch)
    monkeypatch.setattr(module, "missing_tool", lambda: None)
    hook, build_data = module.CompiledWheel(), {"dependencies": []}
    hook.root, hook.app = tmp_path, types.SimpleNamespace(display_info=print)
    hook.metadata = types.SimpleNamespace(core=types.SimpleNamespace(dependencies=PROJECT["dependencies"]))
    hook._compile(tmp_path / "copy", build_data)
    assert build_data["dependencies"] == []
    assert f"librt=={lower_bound('librt')}" in hook.dependencies()


def test_h11_bound_excludes_cve_2025_43859():
    assert Version(lower_bound("h11")) >= Version("0.16")


REPOSITORY = "https://example.invalid/owner/name"


def link_targets(text):
    return re.findall(r"\]\(([^)\s]+)\)", re.sub(r"(?ms)^```.*?^```$", "", text))


@pytest.mark.parametrize("repository", ["", REPOSITORY])
def test_description_has_no_relative_link(repository, monkeypatch):
    readme = (ROOT / "README.md").read_text()
    text = load_hook(ROOT / "ops/packaging/metadata_hook.py", monkeypatch).description(readme, repository, "1.2.3")
    assert [target for target in link_targets(text) if "://" not in target] == []
    if repository:
        assert len(link_targets(text)) == len(link_targets(readme))
        files = re.findall(rf"{repository}/(?:blob|raw)/v1\.2\.3/([^)#]+)", text)
        assert "LICENSE" in files
        assert [file for file in files if not (ROOT / file).exists()] == []


@pytest.mark.parametrize("repository", ["", REPOSITORY])
def test_description_installs_from_pypi(repository, monkeypatch):
    readme = (ROOT / "README.md").read_text()
    text = load_hook(ROOT / "ops/packaging/metadata_hook.py", monkeypatch).description(readme, repository, "1.2.3")
    assert re.findall(r"^pip install .*", text, re.MULTILINE) == ["pip install 'trioquorum[testing]'"]
    assert "PyPI" not in text


def test_description_rewrites_images_and_anchors_but_not_code(monkeypatch):
    description = load_hook(ROOT / "ops/packaging/metadata_hook.py", monkeypatch).description
    code = "```python\nhandlers[0](event)\n```"
    readme = f"[![page](a.png)](b.md) [up](#start) [Trio](https://trio.readthedocs.io)\n{code}"
    assert description(readme, "R:", "1") == (
        "[![page](R:/raw/v1/a.png)](R:/blob/v1/b.md) [up](R:/blob/v1/README.md#start) "
        f"[Trio](https://trio.readthedocs.io)\n{code}"
    )
    assert description(readme, "", "1") == f" up [Trio](https://trio.readthedocs.io)\n{code}"


@pytest.mark.realtime
@pytest.mark.long
def test_default_wheel_is_pure_and_has_compile_hint(tmp_path):
    made = make_wheel(tmp_path, TRIOQUORUM_COMPILE="")
    assert made.returncode == 0, made.stderr
    (wheel,) = tmp_path.glob("*-py3-none-any.whl")
    installed = tmp_path / "installed"
    zipfile.ZipFile(wheel).extractall(installed)
    program = "from trioquorum.server.process.build import describe_build; print(describe_build())"
    environment = os.environ | {"PYTHONPATH": str(installed)}
    described = subprocess.check_output([sys.executable, "-c", program], cwd=installed, env=environment, text=True)
    assert "pure Python" in described
    assert "TRIOQUORUM_COMPILE=1" in described
    (metadata,) = installed.glob("*.dist-info/METADATA")
    assert "# trioquorum" in metadata.read_text()
    assert [target for target in link_targets(metadata.read_text()) if "://" not in target] == []


def test_dependencies_have_no_upper_bounds():
    extras = [
        each for name, extra in PROJECT["optional-dependencies"].items() if name not in ("dev", "ci") for each in extra
    ]
    assert [each for each in PROJECT["dependencies"] + extras if re.search("<|==|~=", each)] == []


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("repository", "changelog", "tag", "problem"),
    [
        ("", "## 1.2.3", "v1.2.3", "no public address"),
        (REPOSITORY, "## Unreleased", "v1.2.3", "CHANGELOG.md has no section"),
        (REPOSITORY, "## 1.2.30", "v1.2.3", "CHANGELOG.md has no section"),
        (REPOSITORY, "## 1.2.3", "v1.2.4", "does not match"),
        (REPOSITORY, "## [1.2.3] - 2027-01-01", "v1.2.3", None),
    ],
)
def test_release_script_checks_its_preconditions(tmp_path, repository, changelog, tag, problem):
    for folder in ("ops", "ops/packaging", "trioquorum"):
        (tmp_path / folder).mkdir()
    shutil.copy(ROOT / "ops/packaging/release", tmp_path / "ops/packaging")
    (tmp_path / "pyproject.toml").write_text(f'[tool.hatch.metadata.hooks.custom]\nrepository = "{repository}"')
    (tmp_path / "CHANGELOG.md").write_text(changelog)
    (tmp_path / "trioquorum/__init__.py").write_text('__version__ = "1.2.3"')
    command = [sys.executable, tmp_path / "ops/packaging/release", "--check", tag]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (ran.returncode, problem and problem in ran.stderr) == ((1, True) if problem else (0, None)), ran.stderr
