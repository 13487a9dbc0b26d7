"""Find the mutations that can be made in a module."""

import ast
import difflib
import re
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Final

import msgspec

ROOT: Final = Path(__file__).parents[3]

FOLDERS: Final = ("zab", "peer", "pipeline", "storage", "tree")

_OFF_BY_ONE: Final[dict[type[ast.cmpop], tuple[str, str]]] = {
    ast.Lt: ("<", "<="),
    ast.LtE: ("<=", "<"),
    ast.Gt: (">", ">="),
    ast.GtE: (">=", ">"),
}
_NAMED: Final = (ast.Name, ast.Attribute)
_SIMPLE: Final = (ast.Expr, ast.Assign, ast.AugAssign)
_OF_NUMBERS: Final = (
    (ast.Name, ast.Constant, ast.expr_context)
    + (ast.operator, ast.unaryop, ast.boolop, ast.cmpop)
    + (ast.BinOp, ast.UnaryOp, ast.BoolOp, ast.Compare)
)
"""The AST node types of an expression that reads only local variables."""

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

_COUNTS: Final = re.compile(r"^[\w.]*\bstats\.\w+ \+= ")

_OF_DATA: Final = frozenset(
    ("add", "append", "appendleft", "clear", "discard", "extend", "pop", "popleft", "remove", "setdefault", "update")
)
"""The methods of sets, lists and dicts."""

_MAKES_DATA: Final = frozenset(("deque", "dict", "frozenset", "len", "list", "max", "min", "set", "sorted", "tuple"))

_FOR_PEOPLE: Final = ("trioquorum/pipeline/audit.py", "trioquorum/pipeline/stats.py")
"""Modules that only log, count or compare for diagnostics; mutating them does not cause a protocol bug."""

_SAID_AGAIN: Final = re.compile(r"\b(encode_notification|PacketType\.PING)\b")
"""Matches votes and pings, which are idempotent and may be repeated."""

_WAKES: Final = re.compile(r"\.(cancel|set|unpark|unpark_all)\($")
"""Matches calls that wake up other tasks, which run only when the caller next waits."""

_SENDS: Final = re.compile(r"(send|put|announce|broadcast|answer|reply|notify)\w*\($")
"""Calls that send a message."""


class Bug(msgspec.Struct, frozen=True):
    """A mutation that replaces ``before`` with ``after`` at byte ``at`` of ``file`` (relative to the repository).

    The mutated expression or statement spans the lines ``first`` to ``last`` of ``function``.
    """

    file: str
    kind: str
    first: int
    last: int
    at: int
    before: str
    after: str
    function: str

    @property
    def name(self) -> str:
        return f"{self.file}:{self.first}:{self.kind}:{self.at}"

    def planted(self, source: bytes) -> bytes:
        """Return ``source`` with the bug applied."""
        before = self.before.encode()
        assert source[self.at : self.at + len(before)] == before, f"{self.name} is for another version of the file"
        return source[: self.at] + self.after.encode() + source[self.at + len(before) :]

    def diff(self, source: bytes) -> list[str]:
        """Return the removed and added lines, without their indentation."""
        old, new = (text.decode().splitlines() for text in (source, self.planted(source)))
        lines = list(difflib.unified_diff(old, new, n=1, lineterm=""))[3:]
        return [f"{line[0]} {line[1:].strip()}".rstrip() for line in lines]


def read_sources() -> dict[str, bytes]:
    """Return the content of every file that is mutated, by its path in the repository."""
    files = sorted(file for folder in FOLDERS for file in (ROOT / "trioquorum" / folder).rglob("*.py"))
    names = {str(file.relative_to(ROOT)): file for file in files}
    return {name: file.read_bytes() for name, file in names.items() if name not in _FOR_PEOPLE}


def bugs_of(file: str, source: bytes) -> list[Bug]:
    """Return the mutations of one file, in source order."""
    return sorted(nodes_of(file, source, ast.parse(source)), key=lambda bug: (bug.at, bug.kind))


def nodes_of(file: str, source: bytes, module: ast.Module) -> dict[Bug, ast.AST]:
    """Return each mutation of a file with the node of ``module`` that it changes (for an exchange, the first)."""
    finder = _Finder(file, source)
    return {bug: finder.nodes[bug] for bug in finder.bugs(module.body)}


def _inside(node: ast.AST) -> list[ast.AST]:
    return [it for it in ast.walk(node) if it is not node]


def _root(node: ast.expr) -> ast.expr:
    """Return the container ``x.y`` of an expression such as ``x.y[z]`` or ``x.y.setdefault(z, w)``."""
    while isinstance(node, ast.Subscript | ast.Call):
        node = node.value if isinstance(node, ast.Subscript) else node.func
        node = node.value if isinstance(node, ast.Attribute) and node.attr in _OF_DATA else node
    return node


def _makes_data(node: ast.AST) -> bool:
    """Return whether ``node`` constructs a container, such as ``set()``."""
    return isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in _MAKES_DATA


class _Finder:
    def __init__(self, file: str, source: bytes) -> None:
        self._file = file
        self._source = source
        self._function_name = ""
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
                for_people.add(node.test)  # Of those that are equal it does not matter.
            if isinstance(node, ast.If) and not node.orelse and all(map(self._reports, node.body)):
                for_people.update(ast.walk(node.test), [node])
            if isinstance(node, ast.Call) and _REPORTS.search(f"{self._text(node.func)}("):
                for_people.update(_inside(node))
            if node in for_people:
                continue
            if isinstance(node, ast.If | ast.IfExp | ast.While) and not isinstance(node.test, ast.Constant):
                yield self._replaced(node.test, "condition", f"(not ({self._text(node.test)}))")
            elif isinstance(node, ast.Compare) and len(node.ops) == 1 and type(node.ops[0]) in _OFF_BY_ONE:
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

    def _comparison(self, node: ast.Compare) -> Iterator[Bug]:
        if _PIECE.search(self._text(node)):
            return
        old, new = _OFF_BY_ONE[type(node.ops[0])]
        begin, end = self._span(node.left)[1], self._span(node.comparators[0])[0]
        between = self._source[begin:end].decode()
        yield self._bug(node, "comparison", begin, between, between.replace(old, new, 1))

    def _block(self, statements: Sequence[ast.stmt]) -> Iterator[Bug]:
        for statement in statements:
            call = self._call(statement)
            if call and not _REPORTS.search(call):
                # Still there to read: the function keeps the variables that it shares with others.
                yield self._replaced(statement, "call", f"0 and ({self._text(statement)})")
                text = self._text(statement)
                if _SENDS.search(call) and not _SAID_AGAIN.search(text):
                    yield self._replaced(statement, "twice", f"{text}; {text}")
        for one, other in pairwise(statements):
            if self._can_be_exchanged(one, other):
                yield self._exchanged(one, other)

    def _can_be_exchanged(self, one: ast.stmt, other: ast.stmt) -> bool:
        """Return whether swapping two statements may matter: both act, one is a call, and ``other`` can run first."""
        calls = [call for call in (self._call(one), self._call(other)) if call]
        simple = isinstance(one, _SIMPLE) and isinstance(other, _SIMPLE)
        if not simple or not calls or any(map(_REPORTS.search, calls)) or self._needs(one, other):
            return False
        if self._text(one) == self._text(other) or self._know_nothing_of_each_other(one, other):
            return False
        begin_tasks = len(calls) == 2 and all(call.endswith("start_soon(") for call in calls)
        wakes = self._only_wakes(one, other) or self._only_wakes(other, one)
        return not (begin_tasks or wakes or self._is_apart(one, other) or self._is_apart(other, one))

    def _only_wakes(self, one: ast.stmt, other: ast.stmt) -> bool:
        """Return whether ``one`` only wakes tasks that cannot run until ``other`` is done too."""
        woken = _WAKES.sub("", call) if _WAKES.search(call := self._call(one)) else ""
        inside = list(ast.walk(other))
        replaced = {self._text(it) for it in inside if isinstance(it, _NAMED) and isinstance(it.ctx, ast.Store)}
        return bool(woken) and woken not in replaced and not any(isinstance(it, ast.Await) for it in inside)

    def _know_nothing_of_each_other(self, one: ast.stmt, other: ast.stmt) -> bool:
        """Return whether both statements only change data, and neither changes what the other reads."""
        changes = [self._changed(statement) for statement in (one, other)]
        looks = [{self._text(it) for it in ast.walk(each) if isinstance(it, _NAMED)} for each in (one, other)]
        return all(changes) and changes[0].isdisjoint(looks[1]) and changes[1].isdisjoint(looks[0])

    def _changed(self, statement: ast.stmt) -> set[str]:
        """Return the names that a statement changes, or nothing if it may have any effect."""
        calls = [it for it in ast.walk(statement) if isinstance(it, ast.Call | ast.Await) and not _makes_data(it)]
        methods = [it.func for it in calls if isinstance(it, ast.Call) and isinstance(it.func, ast.Attribute)]
        if len(methods) < len(calls) or any(method.attr not in _OF_DATA for method in methods):
            return set()
        changed = {self._text(_root(method.value)) for method in methods}
        if isinstance(statement, ast.Assign | ast.AugAssign):
            targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
            changed |= {self._text(_root(target)) for target in targets}
        return changed

    def _is_apart(self, one: ast.stmt, other: ast.stmt) -> bool:
        """Return whether ``one`` is a docstring, updates a statistic, or computes a value that ``other`` does
        not use.
        """
        if isinstance(one, ast.Expr):
            return isinstance(one.value, ast.Constant)
        if _COUNTS.search(self._text(one)):
            return True
        assert isinstance(one, ast.Assign | ast.AugAssign)
        local = all(isinstance(it, _OF_NUMBERS) for it in _inside(one))
        names = {it.id for it in ast.walk(one) if isinstance(it, ast.Name)}
        return local and not any(isinstance(it, ast.Name) and it.id in names for it in ast.walk(other))

    def _call(self, statement: ast.stmt) -> str:
        """Return ``name(`` if ``statement`` is a bare call, else an empty string."""
        value = statement.value if isinstance(statement, ast.Expr) else None
        value = value.value if isinstance(value, ast.Await) else value
        return f"{self._text(value.func)}(" if isinstance(value, ast.Call) else ""

    def _needs(self, one: ast.stmt, other: ast.stmt) -> bool:
        """Return whether ``other`` uses a variable that ``one`` defines, so that swapping them could not even run."""
        made = {it.id for it in ast.walk(one) if isinstance(it, ast.Name) and isinstance(it.ctx, ast.Store)}
        return any(isinstance(it, ast.Name) and it.id in made for it in ast.walk(other))

    def _exchanged(self, one: ast.stmt, other: ast.stmt) -> Bug:
        (begin, _), (_, end) = self._span(one), self._span(other)
        between = self._source[self._span(one)[1] : self._span(other)[0]].decode()
        after = self._text(other) + between + self._text(one)
        return self._bug(one, "exchange", begin, self._source[begin:end].decode(), after)

    def _replaced(self, node: ast.expr | ast.stmt, kind: str, after: str) -> Bug:
        return self._bug(node, kind, self._span(node)[0], self._text(node), after)

    def _bug(self, node: ast.expr | ast.stmt, kind: str, at: int, before: str, after: str) -> Bug:
        bug = Bug(self._file, kind, node.lineno, node.end_lineno or node.lineno, at, before, after, self._function_name)
        self.nodes[bug] = node
        return bug

    def _text(self, node: ast.expr | ast.stmt) -> str:
        begin, end = self._span(node)
        return self._source[begin:end].decode()

    def _span(self, node: ast.expr | ast.stmt) -> tuple[int, int]:
        assert node.end_lineno is not None
        assert node.end_col_offset is not None
        return self._starts[node.lineno - 1] + node.col_offset, self._starts[node.end_lineno - 1] + node.end_col_offset
