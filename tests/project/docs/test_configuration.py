"""The page of all configuration keys is made from their declarations."""

import msgspec
import pytest

from ops.docgen import configuration
from tests.config.kit import write_files
from trioquorum.config.zookeeper.zoo_cfg import load_zoo_cfg


@pytest.mark.completeness
@pytest.mark.parametrize("table", configuration.TABLES)
def test_every_key_is_documented(table: str) -> None:
    kind, _ = configuration.TABLES[table]
    assert set(configuration.documented(kind)) == {field.name for field in msgspec.structs.fields(kind)}


@pytest.mark.completeness
def test_every_applied_zoo_cfg_key_is_named():
    """If this fails, describe the key in ``OTHER_KEYS`` of ``ops/docgen/configuration.py``."""
    generated = configuration.page().partition(configuration.MARK)[2].partition("## Ignored")[0]
    assert {key for key in configuration.APPLIED_KEYS if f"`{key}`" not in generated} == set()


def test_metrics_port_without_its_class_name_is_explained(tmp_path):
    path = write_files(tmp_path, "", static="clientPort=2181\nmetricsProvider.httpPort=7000\n")
    loaded, warnings = load_zoo_cfg(path)
    assert loaded.metrics is None
    assert any("httpPort has no effect" in each and "metricsProvider.className=org." in each for each in warnings)
