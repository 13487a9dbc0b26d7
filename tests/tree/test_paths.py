import pytest

from trioquorum.tree.paths import MISSES_CHARS_MAX, AncestorSearch, parent_of, sequence_suffix, validate_path


@pytest.mark.parametrize(
    "path",
    ["/", "/a", "/a/b", "/...", "/.x", "/a/...b", "/x.", "/é中", "/\ud7ff", "/\uf900", "/\uffef", "/ ", "/a b"],
)
def test_valid_paths(path: str) -> None:
    assert validate_path(path)


@pytest.mark.parametrize(
    "path",
    [
        None, "", "a", "relative/x", "/a/", "//", "/a//b", "/.", "/..", "/a/.", "/a/..", "/./a", "/a/../b",
        "/\0", "/a\x01", "/a\x1f", "/a\x7f", "/a\x9f", "/\ud800", "/\ue000", "/\uf8ff", "/\ufff0", "/\uffff", "/😀",
    ],
)  # fmt: skip
def test_invalid_paths(path: str | None) -> None:
    assert not validate_path(path)


def test_parent_of() -> None:
    assert [parent_of(path) for path in ("/", "/a", "/a/b", "/a/b/", "//b", "/a//b")] == [
        "/", "/", "/a", "/a/b", "/", "/a/",
    ]  # fmt: skip


def test_sequence_suffix_matches_java() -> None:
    numbers = [7, 0, 2147483647, -1, -2147483648]
    assert [sequence_suffix(n) for n in numbers] == [
        "0000000007", "0000000000", "2147483647", "-000000001", "-2147483648",
    ]  # fmt: skip


class CountedRoots(set):
    lookups = 0

    def __contains__(self, path):
        self.lookups += 1
        return super().__contains__(path)


@pytest.mark.parametrize("depth", [3, 30])
def test_ancestor_search_remembers_a_miss_until_it_is_reset(depth):
    roots, path = CountedRoots({"/other"}), "/a" * depth
    search = AncestorSearch(roots)
    assert not search.covers(path)
    assert (roots.lookups, search.misses) == (depth + 1, {path})
    roots.add("/a/a")
    search.reset()
    assert not search.misses
    assert [search.covers(each) for each in (path, "/a/a", "/a/ab", "/a", "/")] == [True, True, False, False, False]


def test_ancestor_search_remembers_a_bounded_number_of_paths():
    search = AncestorSearch({"/other"})
    for number in range(MISSES_CHARS_MAX // 100):
        assert not search.covers(f"/{number:0500}")
    assert 0 < sum(map(len, search.misses)) <= MISSES_CHARS_MAX
