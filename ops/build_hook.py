"""A wheel with compiled modules, by hatchling, wherever there is a C compiler with Python's headers.

Where something is missing, or compiling fails, the wheel has plain Python and says why (``trioquorum --version``).
``TRIOQUORUM_COMPILE=0`` asks for plain Python; with 1 a build that cannot compile fails.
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
"""Of what the package uses, that whose types the compiler reads."""
REASON = "trioquorum/process/plain.txt"
"""Where a wheel of plain Python says why it is one; ``process/build.py`` reads it."""


def missing() -> str | None:
    """What this machine lacks for compiling, if anything."""
    compiler, *options = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc")
    headers = sysconfig.get_path("include")
    if platform.python_implementation() != "CPython":
        return "only CPython can load compiled modules"
    if shutil.which(compiler) is None:
        return f"there was no C compiler ({compiler})"
    if not Path(headers, "Python.h").is_file():
        return "there were no headers of Python (Debian: python3-dev)"
    trial = [compiler, *options, f"-I{headers}", "-fsyntax-only", "-x", "c", "-"]
    ran = subprocess.run(trial, input="#include <Python.h>\n", capture_output=True, text=True, check=False)
    if ran.returncode != 0:
        said = next((line for line in ran.stderr.splitlines() if "error:" in line), f"it ended with {ran.returncode}")
        return f"the C compiler ({compiler}) does not work (Debian: libc6-dev): {said}"
    return None


class CompiledWheel(BuildHookInterface[Any]):
    """Adds the extension modules of ``compiling`` to a wheel, which is then for one Python and platform."""

    _folder: tempfile.TemporaryDirectory[str] | None = None

    def dependencies(self) -> list[str]:
        """What the build needs."""
        if self._why_plain() is not None:
            return []
        return [*COMPILER, *(needed for needed in self.metadata.core.dependencies if needed.startswith(TYPED))]

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile in a folder of its own. Who installs for editing gets no extension modules: they would not follow."""
        cached = __spec__.cached if __spec__ else None  # Python 3.15 has no __cached__
        with contextlib.suppress(OSError):  # what importing this file has left in the source folder
            if cached:
                Path(cached).unlink()
                Path(cached).parent.rmdir()
        if version == "editable":
            return
        with contextlib.suppress(
            ValueError
        ):  # a thread that cannot; everywhere else the folder below goes with the build
            signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
        self._folder = tempfile.TemporaryDirectory(prefix="trioquorum-")
        folder = Path(self._folder.name)
        why_plain = self._why_plain()
        if why_plain is None:
            why_plain = self._compile(folder / "copy", build_data)
        if why_plain is not None:
            if os.environ.get(SWITCH) == "1":
                raise SystemExit(f"{SWITCH}=1, but {why_plain}")
            self.app.display_warning(f"trioquorum is installed as plain Python, which is slower: {why_plain}")
            reason = folder / "plain.txt"
            reason.write_text(f"{why_plain}\n")
            build_data["force_include"][str(reason)] = REASON

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """The wheel is packed."""
        if self._folder is not None:
            self._folder.cleanup()

    def _why_plain(self) -> str | None:
        return f"{SWITCH}=0 asked for it" if os.environ.get(SWITCH) == "0" else missing()

    def _compile(self, folder: Path, build_data: dict[str, Any]) -> str | None:
        """Compile in ``folder``; why that failed, if it did."""
        self.app.display_info("compiling the busy modules: a minute or two")
        command = [sys.executable, str(Path(self.root, "ops/compiling.py")), str(folder)]
        ran = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
        if ran.returncode != 0:
            self.app.display_error(ran.stdout + ran.stderr)
            words = [line for line in (ran.stderr or ran.stdout).splitlines() if line.strip()]
            return f"compiling failed: {words[-1] if words else ran.returncode}"
        for file in sorted(folder.rglob("*.so")):
            build_data["force_include"][str(file)] = str(file.relative_to(folder)).removeprefix("transports/")
        build_data["pure_python"] = False
        build_data["infer_tag"] = True
        return None
