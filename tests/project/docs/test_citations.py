"""Every section that a comment, docstring or script cites is in ``ops/docs/protocol``."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.protocol.scripts.runner import scripts
from tests.protocol.scripts.unscripted_traps import ELSEWHERE

ROOT = Path(__file__).parents[3]
CHAPTERS = {page.stem: page for page in (ROOT / "ops/docs/protocol").glob("*.md") if page.stem != "README"}
FOLDERS = ["trioquorum", "transports", "tests", "bench", "ops"]
SUFFIXES = {"", ".py", ".txt", ".toml", ".md", ".js", ".c", ".h", ".json"}

CHAPTER = re.compile(rf"\b({'|'.join(CHAPTERS)})(?=\s+§)")
CITED = re.compile(r"§(\d+(?:\.\d+)*[a-f]?)")
TRAP = re.compile(r"\btraps? (\d+)\b")


def sections(page: Path) -> set[str]:
    """Numbers of headings, of the items of lists below them, and of those items' lettered parts."""
    found: set[str] = set()
    heading = item = ""
    for line in page.read_text().splitlines():
        if title := re.match(r"#+ (\d+(?:\.\d+)*)\.? ", line):
            heading = title[1]
            found.add(heading)
        elif entry := re.match(r"(\d+)\. ", line):
            item = f"{heading}.{entry[1]}"
            found.add(item)
        elif part := re.match(r" +- \(([a-f])\) ", line):
            found.add(item + part[1])
    return found


SECTIONS = {name: sections(page) for name, page in CHAPTERS.items()}
TRAPS = {str(int(script.name[:2])) for script in scripts("traps")} | set(map(str, ELSEWHERE))


def read(file: Path) -> str:
    return file.read_text(errors="replace")


def citing_files() -> Iterator[Path]:
    for folder in FOLDERS:
        for file in sorted((ROOT / folder).rglob("*")):
            if file.suffix in SUFFIXES and file.is_file() and file != Path(__file__) and "§" in read(file):
                yield file


def chapter_at(text: str, at: int) -> set[str]:
    """The chapter named last in this line or the one before, otherwise all that the file names."""
    line = text.rfind("\n", 0, max(text.rfind("\n", 0, at), 0)) + 1
    if named := CHAPTER.findall(text[line : at + 1]):
        return {named[-1]}
    return set(CHAPTER.findall(text))


@pytest.mark.slow
@pytest.mark.parametrize("file", list(citing_files()), ids=lambda it: str(it.relative_to(ROOT)))
def test_cited_sections_exist(file: Path) -> None:
    text = file.read_text()
    own = {file.stem} & set(CHAPTERS)
    lost = []
    for cited in CITED.finditer(text):
        chapters = own | chapter_at(text, cited.start())
        if not any(cited[1] in SECTIONS[chapter] for chapter in chapters):
            line = text.count("\n", 0, cited.start()) + 1
            lost.append(f"{line}: {cited[0]} of {sorted(chapters) or 'no chapter'}")
    assert lost == []


@pytest.mark.slow
def test_cited_pitfalls_exist() -> None:
    sources = [it.read_text() for folder in FOLDERS for it in (ROOT / folder).rglob("*.py")]
    cited = {trap for source in sources for trap in TRAP.findall(source)}
    assert len(cited) > 10
    assert cited <= TRAPS
