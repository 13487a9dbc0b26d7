"""Checks in CI that the patches of the nightly mutation tests still apply."""


def count_patches(apply, monkeypatch):
    """Call ``apply`` with ``monkeypatch``, and return the number of attributes and items that it has replaced."""
    apply(monkeypatch)
    return len(monkeypatch._setattr) + len(monkeypatch._setitem)
