"""Metrics that are declared on the fields of a dataclass."""

from dataclasses import dataclass

from luxrelay.base.metrics import counter, gauge
from luxrelay.node.metrics.families import Families, declared, declared_by
from luxrelay.node.store.quotas import Lack


@dataclass
class Counters:
    """One field of each form."""

    dials: int = counter("dials", "Successful dials.")
    inbound: int = gauge("connections", "Open connections.", series=("direction", "in"))
    outbound: int = gauge("connections", series=("direction", "out"))
    refused: dict[tuple[Lack, int], int] = counter("refused", "Refusals.", labels=("lack", "code"))
    internal: int = 0


def samples(families: Families) -> list[tuple[str, dict[str, str], float]]:
    """Return the name, labels and value of every sample."""
    return [sample[:3] for family in families for sample in family.samples]


def test_each_declared_field_is_exported_and_no_other() -> None:
    """Fields with one name form one family, which has the first one's help text."""
    counters = Counters(dials=1, inbound=2, outbound=3, refused={(Lack.STORE, 507): 4}, internal=5)

    assert [(each.name, each.type, each.documentation) for each in declared(counters)] == [
        ("dials", "counter", "Successful dials."),
        ("connections", "gauge", "Open connections."),
        ("refused", "counter", "Refusals."),
    ]
    assert samples(declared(counters)) == [
        ("dials_total", {}, 1),
        ("connections", {"direction": "in"}, 2),
        ("connections", {"direction": "out"}, 3),
        ("refused_total", {"lack": "store", "code": "507"}, 4),
    ]


def test_instances_are_distinguished_by_a_label() -> None:
    """The families exist without any instance too, so the reference page can list them."""
    listeners = {"public": Counters(dials=1, inbound=2), "admin": Counters(dials=3)}

    found = samples(declared_by("listener", Counters, listeners))

    assert ("dials_total", {"listener": "admin"}, 3) in found
    assert ("connections", {"listener": "public", "direction": "in"}, 2) in found
    assert len(list(declared_by("listener", Counters, {}))) == 3
