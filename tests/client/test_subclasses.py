"""The classes that advise on missing attributes leave the attribute lookup of their subclasses alone."""

from functools import cached_property

import pytest

from trioquorum.client import Client, blocking
from trioquorum.embedding.cluster import Cluster
from trioquorum.testing import MemoryEnsemble, ZooKeeper

pytestmark = pytest.mark.parametrize("base", [Client, blocking.Client, Cluster, MemoryEnsemble, ZooKeeper])


def make_instance(*bases, **attributes):
    return object.__new__(type("Subclass", bases, attributes))


@pytest.mark.parametrize("kind", [property, cached_property])
@pytest.mark.parametrize("name", ["broken", "connected"])
def test_error_inside_a_property_is_reported(base, kind, name):
    instance = make_instance(base, **{name: kind(lambda self: self.misspelt)})
    with pytest.raises(AttributeError, match=r"has no attribute 'misspelt'$"):
        getattr(instance, name)


@pytest.mark.parametrize("name", ["extra", "connect"])
def test_later_base_class_provides_attributes(base, name):
    class Echo:
        def __getattr__(self, name):
            return name

    assert getattr(make_instance(base, Echo), name) == name
