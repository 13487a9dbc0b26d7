"""Find the mutations that can be made in a module."""

import ast
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Final

import msgspec

ROOT: Final = Path(__file__).parents[3]

CORE: Final = (
    "zab/*.py",
    "server/storage/verdict.py",
    "config/membership.py",
    "client/connecting/attempts.py",
    "client/leases/loss.py",
    "client/leases/ownership.py",
)
"""The pure rules on which safety rests, below ``trioquorum/``. Each of their mutants must be caught or explained."""

SERVER: Final = ("zab/*.py", "server/peer/**/*.py", "server/pipeline/*.py", "server/storage/*.py", "tree/*.py")
"""The files from which samples are drawn."""

KINDS: Final = {
    "always": "always `{}`",
    "never": "never `{}`",
    "term": "drop `{}`",
    "link": "drop `{}`",
    "comparison": "shift `{}`",
    "call": "omit `{}`",
    "twice": "repeat `{}`",
}
"""How each kind of mutation is described.

A condition is made always or never true. A term of an ``and`` or ``or`` is dropped, or one link of a chain such as
``a < b < c``. A comparison is shifted, which changes its result for equal sides. A call is omitted, or repeated.
"""

_OFF_BY_ONE: Final[dict[type[ast.cmpop], tuple[str, str]]] = {
    ast.Lt: ("<", "<="),
    ast.LtE: ("<=", "<"),
    ast.Gt: (">", ">="),
    ast.GtE: (">=", ">"),
}

_REPORTS: Final = re.compile(
    r"\b(emit|invariant|checkpoint\w*|_say|warn)\($|\b(stats|_?refusals|digests)(\.\w+)+\($|\bflushes\.add\($"
    r"|\baudit\w*\.\w+\($"
)
"""Matches calls that only report, assert or yield, whose removal is not a bug."""

_PIECE: Final = re.compile(
    r"\b(\w*AT_ONCE|\w*FEW(_MAX)?|NODES_PER_CHUNK|LARGE_(DATA_)?BYTES|"
    r"\w*_PER_SLICE|slice_\w+_nodes|per_slice|UNSHARDED_PATHS_MAX|_LINEAR_SCAN_MAX|\w*_SHARE)\b"
)
"""Matches batch sizes, intervals and fast-path thresholds, for which an off-by-one change is not a bug."""

_FOR_PEOPLE: Final = ("trioquorum/server/pipeline/audit.py", "trioquorum/server/pipeline/stats.py")
"""Modules that only log, count or compare for diagnostics; mutating them does not cause a protocol bug."""

_SAID_AGAIN: Final = re.compile(r"\b(encode_notification|PacketType\.PING)\b")
"""Matches votes and pings, which are idempotent and may be repeated."""

_SENDS: Final = re.compile(r"(send|put|announce|broadcast|answer|reply|notify)\w*\($")
"""Calls that send a message."""


class Bug(msgspec.Struct, frozen=True):
    """A mutation that replaces ``before`` with ``after`` at byte ``at`` of ``file`` (relative to the repository).

    ``change`` describes the mutation uniquely within ``function``. The name of a bug therefore stays the same when
    other code is edited, and a reason can be recorded under it.
    """

    file: str
    kind: str
    line: int
    at: int
    before: str
    after: str
    function: str
    change: str

    @property
    def name(self) -> str:
        return f"{self.file}: {self.function}: {self.change}"

    @property
    def package(self) -> str:
        """The directory below ``trioquorum/``, in which each part of the server counts separately."""
        directories = self.file.split("/")[1:-1]
        return "/".join(directories[: 2 if directories[0] == "server" else 1])

    def planted(self, source: bytes) -> bytes:
        """Return ``source`` with the bug applied."""
        before = self.before.encode()
        assert source[self.at : self.at + len(before)] == before, f"{self.name} is for another version of the file"
        return source[: self.at] + self.after.encode() + source[self.at + len(before) :]


def read_sources(patterns: Sequence[str]) -> dict[str, bytes]:
    """Return the content of the product's files that match ``patterns``, by their path in the repository."""
    files = sorted(file for pattern in patterns for file in (ROOT / "trioquorum").glob(pattern))
    names = {str(file.relative_to(ROOT)): file for file in files}
    return {name: file.read_bytes() for name, file in names.items() if name not in _FOR_PEOPLE}


def bugs_of(file: str, source: bytes) -> list[Bug]:
    """Return the mutations of one file, in source order."""
    return sorted(nodes_of(file, source, ast.parse(source)), key=lambda bug: (bug.at, bug.kind))


def nodes_of(file: str, source: bytes, module: ast.Module) -> dict[Bug, ast.AST]:
    """Return each mutation of a file with the node of ``module`` that it changes."""
    finder = _Finder(file, source)
    return {bug: finder.nodes[bug] for bug in finder.bugs(module.body)}


def _inside(node: ast.AST) -> list[ast.AST]:
    return [it for it in ast.walk(node) if it is not node]


class _Finder:
    def __init__(self, file: str, source: bytes) -> None:
        self._file = file
        self._source = source
        self._function_name = ""
        self._changes: Counter[tuple[str, str]] = Counter()
        self.nodes: dict[Bug, ast.AST] = {}
        self._starts = [0]
        for line in source.splitlines(keepends=True):
            self._starts.append(self._starts[-1] + len(line))

    def bugs(self, body: Sequence[ast.stmt], prefix: str = "") -> Iterator[Bug]:
        for node in body:
            if isinstance(node, ast.ClassDef):
                yield from self.bugs(node.body, f"{prefix}{node.name}.")
            elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name != "__repr__":
                self._function_name = prefix + node.name
                yield from self._function(node)

    def _function(self, function: ast.FunctionDef | ast.AsyncFunctionDef) -> Iterator[Bug]:
        for_people: set[ast.AST] = set()
        for node in ast.walk(function):
            if isinstance(node, ast.If) and self._makes_equal(node):
                for_people.add(node.test)  # Assigning an equal value changes nothing.
            if isinstance(node, ast.If) and not node.orelse and all(map(self._reports, node.body)):
                for_people.update(ast.walk(node.test), [node])
            if isinstance(node, ast.Call) and _REPORTS.search(f"{self._text(node.func)}("):
                for_people.update(_inside(node))
            if node in for_people:
                continue
            if isinstance(node, ast.If | ast.IfExp | ast.While) and not isinstance(node.test, ast.Constant):
                yield from self._forced(node.test)
            elif isinstance(node, ast.comprehension):
                yield from (bug for test in node.ifs for bug in self._forced(test))
            elif isinstance(node, ast.BoolOp):
                yield from (self._without_term(node, term) for term in node.values)
            elif isinstance(node, ast.Compare) and not _PIECE.search(self._text(node)):
                yield from self._comparison(node)
            for block in ("body", "orelse", "finalbody"):
                statements = getattr(node, block, None)
                if isinstance(statements, list):
                    yield from self._block(statements)

    def _makes_equal(self, node: ast.If) -> bool:
        """Return whether ``node`` has the form ``if a > b: b = a``."""
        if not isinstance(node.test, ast.Compare) or len(node.body) > 1 or not isinstance(node.body[0], ast.Assign):
            return False
        compared = {self._text(it) for it in (node.test.left, *node.test.comparators)}
        return compared == {self._text(it) for it in (*node.body[0].targets, node.body[0].value)}

    def _reports(self, statement: ast.stmt) -> bool:
        """Return whether ``statement`` only reports something or yields to other tasks."""
        if isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Yield):
            return not statement.value.value or not getattr(statement.value.value, "value", True)
        return _REPORTS.search(self._call(statement)) is not None

    def _forced(self, test: ast.expr) -> Iterator[Bug]:
        """Force a condition to be true, and to be false, unless dropping each of its terms already tests that."""
        for kind, value, covered in (("always", True, ast.And), ("never", False, ast.Or)):
            if not (isinstance(test, ast.BoolOp) and isinstance(test.op, covered)):
                yield self._replaced(test, kind, f"(({self._text(test)}), {value})[1]")

    def _without_term(self, node: ast.BoolOp, term: ast.expr) -> Bug:
        """Drop one term of an ``and`` or ``or``. A term that assigns a variable still runs, but decides nothing."""
        is_and = isinstance(node.op, ast.And)
        if any(isinstance(it, ast.NamedExpr) for it in ast.walk(term)):
            return self._replaced(term, "term", f"(({self._text(term)}), {is_and})[1]")
        rest = (" and " if is_and else " or ").join(f"({self._text(it)})" for it in node.values if it is not term)
        # The term stays in dead code, and the number of lines stays too, so that the new code fits the loaded function.
        after, before = f"{rest} if 1 else ({self._text(term)})", self._text(node)
        padding = "\n" * (before.count("\n") - after.count("\n"))
        return self._bug(term, "term", self._span(node)[0], before, f"({after}{padding})")

    def _comparison(self, node: ast.Compare) -> Iterator[Bug]:
        sides = [node.left, *node.comparators]
        for (left, right), operator in zip(pairwise(sides), node.ops, strict=True):
            link = ast.Compare(left, [operator], [right])
            begin = self._span(left)[1]
            between = self._source[begin : self._span(right)[0]].decode()
            if type(operator) in _OFF_BY_ONE:
                yield self._bug(
                    node, "comparison", begin, between, between.replace(*_OFF_BY_ONE[type(operator)], 1), link
                )
            if len(sides) > 2:
                # `a < b < c` becomes `a != ... != b < c`, whose first links are always true.
                neutral = " != ... != " + "\n" * between.count("\n")
                yield self._bug(node, "link", begin, between, neutral, link)

    def _block(self, statements: Sequence[ast.stmt]) -> Iterator[Bug]:
        for statement in statements:
            call = self._call(statement)
            if call and not _REPORTS.search(call):
                # The call stays in dead code, so that the function keeps the variables of its closure.
                yield self._replaced(statement, "call", f"0 and ({self._text(statement)})")
                text = self._text(statement)
                if _SENDS.search(call) and not _SAID_AGAIN.search(text):
                    yield self._replaced(statement, "twice", f"{text}; {text}")

    def _call(self, statement: ast.stmt) -> str:
        """Return ``name(`` if ``statement`` is a bare call, else an empty string."""
        value = statement.value if isinstance(statement, ast.Expr) else None
        value = value.value if isinstance(value, ast.Await) else value
        return f"{self._text(value.func)}(" if isinstance(value, ast.Call) else ""

    def _replaced(self, node: ast.expr | ast.stmt, kind: str, after: str) -> Bug:
        return self._bug(node, kind, self._span(node)[0], self._text(node), after)

    def _bug(
        self, node: ast.expr | ast.stmt, kind: str, at: int, before: str, after: str, shown: ast.AST | None = None
    ) -> Bug:
        change = KINDS[kind].format(ast.unparse(shown or node))
        self._changes[self._function_name, change] += 1
        if (count := self._changes[self._function_name, change]) > 1:
            change += f" #{count}"
        bug = Bug(self._file, kind, node.lineno, at, before, after, self._function_name, change)
        self.nodes[bug] = node
        return bug

    def _text(self, node: ast.expr | ast.stmt) -> str:
        begin, end = self._span(node)
        return self._source[begin:end].decode()

    def _span(self, node: ast.expr | ast.stmt) -> tuple[int, int]:
        assert node.end_lineno is not None
        assert node.end_col_offset is not None
        return self._starts[node.lineno - 1] + node.col_offset, self._starts[node.end_lineno - 1] + node.end_col_offset
