"""The statements of server and client that no simulated seed runs.

Usage: ``python -m tests.project.coverage.unreached SEEDS``

A tracer would make every seed several times slower. Instead the modules are compiled with one assignment in front of
each statement of their functions. Results are saved after every seed, so an interrupted run continues where it stopped,
unless a source has changed.
"""

import ast
import hashlib
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from multiprocessing import get_context
from pathlib import Path
from types import ModuleType
from typing import Annotated, Any, Final

import msgspec
import typer

ROOT: Final = Path(__file__).resolve().parents[3]
FOLDERS: Final = (
    "zab",
    "tree",
    "client",
    "server/peer",
    "server/pipeline",
    "server/storage",
    "server/client_port",
    "server/tls",
)
FILES_SHOWN: Final = 6
"""The number of files shown for each directory in the short list."""

_MARKS: Final = "_reached_lines_"
_marks: dict[str, bytearray] = {}


class Measured(msgspec.Struct):
    """The seeds from 1 to ``seeds`` on these ``sources``; ``lines`` are those that any of them reached, by file."""

    sources: str
    seeds: int = 0
    failed: list[int] = []
    lines: dict[str, set[int]] = {}


def _blocks(node: ast.AST, function: str = "", scope: str = "") -> Iterator[tuple[str, list[ast.stmt]]]:
    """Every list of statements inside a function, with the name of the outermost one."""
    if not function and isinstance(node, ast.ClassDef):
        scope = f"{scope}{node.name}."
    elif not function and isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        function = f"{scope}{node.name}"
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.expr):
            yield from _blocks(child, function, scope)
    for field in ("body", "orelse", "finalbody"):
        if function and (block := getattr(node, field, None)):
            yield function, block


def _acts(statement: ast.stmt) -> bool:
    """Return whether a statement has an effect; docstrings and ``...`` have none."""
    return not (isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant))


def statements(source: str) -> dict[int, str]:
    """The first line of every statement in a function, and the name of that function."""
    return {each.lineno: function for function, block in _blocks(ast.parse(source)) for each in block if _acts(each)}


def run_marked(source: str, file: str, names: dict[str, Any]) -> bytearray:
    """Execute a module in the namespace ``names``. The result is updated with a 1 for each line whose
    statement starts.
    """
    tree = ast.parse(source)
    for _, block in list(_blocks(tree)):
        for at in reversed(range(len(block))):
            if _acts(block[at]):
                mark = ast.parse(f"{_MARKS}[{block[at].lineno}] = 1").body[0]
                for node in ast.walk(mark):
                    ast.copy_location(node, block[at])
                block.insert(at, mark)
    marks = names[_MARKS] = bytearray(source.count("\n") + 2)
    exec(compile(tree, file, "exec", dont_inherit=True), names)  # noqa: S102
    return marks


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        file = Path(self.path).resolve()
        _marks[str(file.relative_to(ROOT))] = run_marked(file.read_text(), self.path, vars(module))


class _Finder:
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if not any(f"{name}.".startswith(f"trioquorum.{folder.replace('/', '.')}.") for folder in FOLDERS):
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec is not None and spec.origin is not None:
            spec.loader = _Loader(name, spec.origin)
        return spec


def _mark_imports() -> None:
    sys.meta_path.insert(0, _Finder())


def _run(seed: int) -> tuple[bool, dict[str, set[int]]]:
    """Whether the seed failed, and all lines that this process has reached so far."""
    from trioquorum.simulator.campaign import Choice
    from trioquorum.simulator.simulation import simulate

    failed = simulate(Choice().plan(seed)).failure is not None
    return failed, {file: {line for line, mark in enumerate(marks) if mark} for file, marks in _marks.items()}


def _sources() -> str:
    files = sorted(file for folder in ("trioquorum", "transports") for file in (ROOT / folder).rglob("*.py"))
    return hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()


def measure(seeds: int, jobs: int, saved: Path) -> Measured:
    """Run the seeds up to ``seeds`` that are not yet recorded in the file ``saved``."""
    measured = Measured(_sources())
    if saved.exists() and (before := msgspec.json.decode(saved.read_bytes(), type=Measured)).sources == _sources():
        measured = before
    # Spawned: the marks must be there before anything of the package is imported.
    with ProcessPoolExecutor(jobs, get_context("spawn"), _mark_imports) as pool:
        for failed, lines in pool.map(_run, range(measured.seeds + 1, seeds + 1)):
            measured.seeds += 1
            if failed:
                measured.failed.append(measured.seeds)
            for file, reached in lines.items():
                measured.lines.setdefault(file, set()).update(reached)
            saved.with_suffix(".tmp").write_bytes(msgspec.json.encode(measured))
            saved.with_suffix(".tmp").replace(saved)
    return measured


def _files(folder: str, measured: Measured) -> Iterator[tuple[Path, int, dict[int, str]]]:
    """Each file, the number of its statements, and those that were not reached."""
    for file in sorted((ROOT / "trioquorum" / folder).rglob("*.py")):
        found, reached = statements(file.read_text()), measured.lines.get(str(file.relative_to(ROOT)), set())
        yield file, len(found), {line: found[line] for line in sorted(found.keys() - reached)}


def short_list(measured: Measured) -> Iterator[str]:
    """Yield the lines of a Markdown table with one row for each directory."""
    yield "| folder | statements | not reached | most of them in |"
    yield "|---|---|---|---|"
    for folder in FOLDERS:
        files, top = list(_files(folder, measured)), ROOT / "trioquorum" / folder
        missed = Counter(
            {
                file.relative_to(top if file.parent == top else top.parent): len(lines)
                for file, _, lines in files
                if lines
            }
        )
        most = ", ".join(f"`{file}` {count}" for file, count in missed.most_common(FILES_SHOWN))
        yield f"| `{folder}` | {sum(count for _, count, _ in files):,} | {missed.total():,} | {most} |"


def long_list(measured: Measured) -> Iterator[str]:
    """Yield a line for each function that has unreached statements."""
    for folder in FOLDERS:
        for file, _, missed in _files(folder, measured):
            for function in dict.fromkeys(missed.values()):
                lines = [str(line) for line, name in missed.items() if name == function]
                yield f"{file.relative_to(ROOT)} {function}: {len(lines)} (lines {', '.join(lines)})"


def main(
    seeds: Annotated[int, typer.Argument(help="Run the seeds from 1 to this one.", min=1)],
    jobs: Annotated[int, typer.Option(help="Number of processes.", min=1)] = 1,
    folder: Annotated[Path, typer.Option(help="Where results are kept.")] = ROOT / "build" / "coverage",
) -> None:
    """List the statements that no seed runs. Exits with 1 if a seed failed."""
    folder.mkdir(parents=True, exist_ok=True)
    measured = measure(seeds, jobs, folder / "reached.json")
    (folder / "unreached.txt").write_text("".join(f"{line}\n" for line in long_list(measured)))
    print("\n".join(short_list(measured)))
    print(f"\n{measured.seeds} seeds; functions and lines are in {folder / 'unreached.txt'}")
    if measured.failed:
        print(f"failed seeds: {', '.join(map(str, measured.failed))}", file=sys.stderr)
        raise typer.Exit(1)


if __name__ == "__main__":
    typer.run(main)
