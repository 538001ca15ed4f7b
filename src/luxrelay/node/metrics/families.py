"""Build Prometheus metric families from declared fields and from computed values."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import Enum
from itertools import accumulate
from typing import Any, Final

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)

from luxrelay.base.metrics import Declaration, metrics_of

Families = Iterator[Metric]
Buckets = list[tuple[str, float]]
"""Cumulative counts by upper bound."""
_KINDS: Final[dict[str, type[CounterMetricFamily | GaugeMetricFamily]]] = {
    "counter": CounterMetricFamily,
    "gauge": GaugeMetricFamily,
}


def declared(*snapshots: object) -> Families:
    """Yield the metrics that the fields of these dataclass instances declare."""
    for snapshot in snapshots:
        yield from _declared(type(snapshot), (), {(): snapshot})


def declared_by(label: str, owner: type, snapshots: Mapping[str, object]) -> Families:
    """Yield the metrics of a dataclass that has one instance for each value of a label."""
    return _declared(owner, (label,), {(value,): each for value, each in snapshots.items()})


def counter_family(name: str, description: str, value: Any, *labels: str) -> Metric:
    """Return a counter; with labels, ``value`` maps their values to numbers."""
    return _family("counter", name, description, labels, _samples(value, labels))


def gauge_family(name: str, description: str, value: Any, *labels: str) -> Metric:
    """Return a gauge; with labels, ``value`` maps their values to numbers."""
    return _family("gauge", name, description, labels, _samples(value, labels))


def histogram_family(name: str, description: str, value: Any, *labels: str) -> Metric:
    """Return a histogram of `Buckets` and their sum; with labels, of a mapping to such pairs."""
    family = HistogramMetricFamily(name, description, labels=labels)
    for values, (buckets, total) in sorted(_samples(value, labels).items()):
        family.add_metric(values, buckets, total)
    return family


def cumulative(bounds: Iterable[float], counts: Iterable[int]) -> Buckets:
    """Return the buckets of counts, the last of which is for values above every bound."""
    return list(zip((*map(str, bounds), "+Inf"), accumulate(counts), strict=True))


def _declared(
    owner: type, outer: tuple[str, ...], snapshots: Mapping[tuple[str, ...], object]
) -> Families:
    first: dict[str, tuple[Declaration, tuple[str, ...]]] = {}
    samples: dict[str, dict[tuple[str, ...], float]] = {}
    for attribute, metric in metrics_of(owner).items():
        fixed = dict([metric.series] if metric.series else [])
        first.setdefault(metric.name, (metric, (*outer, *metric.labels, *fixed)))
        samples.setdefault(metric.name, {}).update(
            ((*before, *values, *fixed.values()), number)
            for before, snapshot in snapshots.items()
            for values, number in _samples(getattr(snapshot, attribute), metric.labels).items()
        )
    for name, (metric, labels) in first.items():
        yield _family(metric.kind, name, metric.description, labels, samples[name])


def _family(
    kind: str,
    name: str,
    description: str,
    labels: Sequence[str],
    samples: Mapping[tuple[str, ...], float],
) -> Metric:
    family = _KINDS[kind](name, description, labels=labels)
    for values, number in sorted(samples.items()):
        family.add_metric(values, number)
    return family


def _samples(value: Any, labels: Sequence[str]) -> dict[tuple[str, ...], Any]:
    """Return the numbers by their label values."""
    if not labels:
        return {(): value}
    # A copy, because the event loop may add a key while the scraping thread reads.
    return {
        tuple(map(_label_value, key if len(labels) > 1 else (key,))): number
        for key, number in dict(value).items()
    }


def _label_value(value: object) -> str:
    return value.name.lower() if isinstance(value, Enum) else str(value)
