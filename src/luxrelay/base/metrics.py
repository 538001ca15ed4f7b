"""Declare a metric on the dataclass field that counts it.

    dials: int = counter("luxrelay_net_dials", "Successful dials.")

The field stays a plain number, so counting costs nothing and needs no Prometheus library. A relay
reads the declarations when it is scraped.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from functools import cache
from types import MappingProxyType
from typing import Any, Literal


@dataclass(frozen=True, slots=True)
class Declaration:
    """The metric that one field exports; `counter` describes the attributes."""

    kind: Literal["counter", "gauge"]
    name: str
    description: str
    labels: tuple[str, ...]
    series: tuple[str, str] | None


def counter(
    name: str,
    description: str = "",
    *,
    labels: tuple[str, ...] = (),
    series: tuple[str, str] | None = None,
) -> Any:
    """Return a field that is exported as a counter.

    Args:
        name: The metric's name, without ``_total``.
        description: Its help text; of several fields with one name, the first gives it.
        labels: Makes the field a mapping from the values of these labels to numbers. The values
            must come from a bounded set.
        series: A label and its value, where several fields make up one metric.

    """
    return _field(Declaration("counter", name, description, labels, series), 0)


def gauge(
    name: str,
    description: str = "",
    *,
    labels: tuple[str, ...] = (),
    series: tuple[str, str] | None = None,
    default: float = 0,
) -> Any:
    """Return a field that is exported as a gauge; the arguments are those of `counter`."""
    return _field(Declaration("gauge", name, description, labels, series), default)


@cache
def metrics_of(owner: type) -> Mapping[str, Declaration]:
    """Return the metrics of a dataclass by field name."""
    declared = (each for each in fields(owner) if Declaration in each.metadata)
    return MappingProxyType({each.name: each.metadata[Declaration] for each in declared})


def _field(declared: Declaration, default: float) -> Any:
    if declared.labels:
        return field(default_factory=dict, metadata={Declaration: declared})
    return field(default=default, metadata={Declaration: declared})
