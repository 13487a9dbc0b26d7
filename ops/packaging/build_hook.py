"""Hatchling build hook: compiles the hot modules into the wheel if ``TRIOQUORUM_COMPILE=1``.

By default a wheel is pure Python (``py3-none-any``) and builds in seconds. A requested compilation never falls back to
pure Python: the build fails and says why.
"""

import contextlib
import os
import platform
import shlex
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

SWITCH = "TRIOQUORUM_COMPILE"
COMPILER = ["mypy[mypyc]>=2.4", "setuptools>=77"]
TYPED = ("librt", "msgspec")
"""The runtime dependencies whose type information the compiler reads."""


def compilation_requested() -> bool:
    """Return whether the environment asks for a compiled wheel; an unknown value fails the build."""
    value = os.environ.get(SWITCH, "")
    if value not in ("", "0", "1"):
        raise SystemExit(f"{SWITCH}={value} is invalid; use 1 to compile, or 0 for pure Python")
    return value == "1"


def missing_tool() -> str | None:
    """Describe the prerequisite for compiling that this machine lacks, if any."""
    if platform.python_implementation() != "CPython":
        return "only CPython can load compiled modules"
    if sys.platform == "win32":
        return None  # setuptools locates MSVC, and reports if it is missing.
    compiler, *options = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc")
    headers = sysconfig.get_path("include")
    if shutil.which(compiler) is None:
        return f"there is no C compiler ({compiler})"
    if not Path(headers, "Python.h").is_file():
        return "the Python headers are missing"
    trial = [compiler, *options, f"-I{headers}", "-fsyntax-only", "-x", "c", "-"]
    ran = subprocess.run(trial, input="#include <Python.h>\n", capture_output=True, text=True, check=False)
    if ran.returncode != 0:
        error = next((line for line in ran.stderr.splitlines() if "error:" in line), f"exit code {ran.returncode}")
        return f"the C compiler ({compiler}) does not work (Debian: libc6-dev): {error}"
    return None


class CompiledWheel(BuildHookInterface[Any]):
    """Adds the extension modules of ``compiling.py`` to a wheel, which is then for one Python and platform."""

    _folder: tempfile.TemporaryDirectory[str] | None = None

    def dependencies(self) -> list[str]:
        """Return the additional build requirements. Fails early if the compiler is missing.

        Compiled modules need at least the librt that their mypyc requires, but a wheel may not have a higher bound than
        its source archive (PEP 643). Pinning librt to the project's lower bound makes the installer choose a mypyc that
        works with it, so raise that bound to use a newer mypyc. A build without isolation must install these
        requirements itself.
        """
        if not compilation_requested():
            return []
        if (missing := missing_tool()) is not None:
            raise SystemExit(f"{SWITCH}=1, but {missing}")
        typed = [needed for needed in self.metadata.core.dependencies if needed.startswith(TYPED)]
        return [*COMPILER, *(needed.replace("librt>=", "librt==") for needed in typed)]

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile in a temporary directory. Editable installs stay pure: extension modules would hide later edits."""
        cached = __spec__.cached if __spec__ else None
        with contextlib.suppress(OSError):  # Remove the bytecode that importing this file left in the source tree.
            if cached:
                Path(cached).unlink()
                Path(cached).parent.rmdir()
        if version == "editable" or not compilation_requested():
            return
        # Exit normally on SIGTERM, so that the temporary directory is removed. Only the main thread can do this.
        with contextlib.suppress(ValueError):
            signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
        self._folder = tempfile.TemporaryDirectory(prefix="trioquorum-")
        self._compile(Path(self._folder.name, "copy"), build_data)

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Remove the temporary directory once the wheel is packed."""
        if self._folder is not None:
            self._folder.cleanup()

    def _compile(self, folder: Path, build_data: dict[str, Any]) -> None:
        self.app.display_info("compiling the hot modules, which takes a few minutes")
        command = [sys.executable, str(Path(self.root, "ops/packaging/compiling.py")), str(folder)]
        ran = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
        if ran.returncode != 0:
            raise SystemExit(f"{SWITCH}=1, but compiling failed:\n{ran.stdout}{ran.stderr}")
        for file in sorted((*folder.rglob("*.so"), *folder.rglob("*.pyd"))):
            build_data["force_include"][str(file)] = file.relative_to(folder).as_posix().removeprefix("transports/")
        build_data["pure_python"] = False
        build_data["infer_tag"] = True
