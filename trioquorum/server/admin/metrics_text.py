"""Renders metrics in the Prometheus text format, with the names of ZooKeeper's PrometheusMetricsProvider."""

import time
from collections.abc import Iterator, Mapping
from typing import Any, Final

from trioquorum.server.admin.http import Answer
from trioquorum.server.metrics.catalog import QUANTILE, QUANTILES, SUMMARY, TEXT, find_metric
from trioquorum.server.metrics.collector import Summary
from trioquorum.system.platforms.memory import resident_bytes

EXPORTED_QUANTILES: Final = ("p50", "p90", "p99")
"""The quantiles that ZooKeeper's provider exports."""

METRICS_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"


def prometheus(values: Mapping[str, Any]) -> Answer:
    """Render metrics as a Prometheus response. Keys may have labels; those of one metric must be adjacent.

    Summaries get Prometheus's ``_count`` and ``_sum``; their mean, minimum and maximum are gauges. Per-peer summaries
    have the peer id in the label ``key``, as in ZooKeeper's provider.
    """
    lines: list[str] = []
    previous = ""
    for key, value in values.items():
        name = key.partition("{")[0]
        metric = find_metric(name)
        if metric.type in (TEXT, QUANTILE) or value == {}:
            continue
        if name != previous:
            lines += [f"# HELP {name} {metric.description}", f"# TYPE {name} {metric.type}"]
        lines += _summary_lines(name, value, values) if metric.type == SUMMARY else [f"{key} {value}"]
        previous = name
    headers = (("Cache-Control", "no-store"),)
    return Answer(body="\n".join(lines).encode() + b"\n", type=METRICS_TYPE, headers=headers)


def _summary_lines(name: str, summary: Summary | dict[int, Summary], values: Mapping[str, object]) -> Iterator[str]:
    if isinstance(summary, dict):
        for peer, each in summary.items():
            yield from (f'{name}_count{{key="{peer}"}} {each.count}', f'{name}_sum{{key="{peer}"}} {int(each.sum)}')
        return
    for label in EXPORTED_QUANTILES:
        if f"{label}_{name}" in values:
            yield f'{name}{{quantile="{QUANTILES[label]}"}} {values[f"{label}_{name}"]}'
    yield from (f"{name}_count {summary.count}", f"{name}_sum {int(summary.sum)}")
    for part, value in (("avg", summary.average), ("min", int(summary.min)), ("max", int(summary.max))):
        yield from (f"# TYPE {name}_{part} gauge", f"{name}_{part} {value}")


def of_this_process() -> dict[str, float]:
    """Return the standard process metrics of Prometheus client libraries."""
    metrics = {"process_cpu_seconds_total": round(time.process_time(), 2)}
    if (resident := resident_bytes()) is not None:
        metrics["process_resident_memory_bytes"] = resident
    return metrics
