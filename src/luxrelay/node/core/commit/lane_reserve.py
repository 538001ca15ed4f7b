"""Keeps a part of the store's lanes for the operator.

A pattern lets an end user open any number of topics, and each takes a lane of the store. Without a
reserve they could take all, and the operator's next topic or sender would be refused.

Above 60 % of ``store.lanes_max``, queues delete the lanes that all their groups have finished and
the archive has read. Above 75 %, end users can open no further lane in the topics of patterns.
"""

from typing import Final

from luxrelay.bus import Code, NamespaceId
from luxrelay.bus.verdict import ignore
from luxrelay.node.core.commit.batch import Batch
from luxrelay.node.core.topics.hosted import HostedNamespaces
from luxrelay.node.store import RelayStore

_RESERVED: Final = ignore(
    Code.STORE_FULL,
    "three quarters of the store's lanes are in use, and the rest is not for end users; wait until "
    "topics expire, or have the operator raise store.lanes_max",
)


def within_reserve(store: RelayStore, hosted: HostedNamespaces, batch: Batch) -> Batch:
    """Return a client's batch without the rows that would take a lane of the reserve."""
    if batch.trusted or batch.own or not hosted.patterns or store.has_spare_lanes(len(batch)):
        return batch
    opened: set[NamespaceId] = set()
    refused = []
    for row, header in enumerate(batch.headers):
        lane = header.namespace_id
        if lane in opened or store.head(lane).messages or not hosted.by_pattern(batch.parents[row]):
            continue
        if store.has_spare_lanes(len(opened) + 1):
            opened.add(lane)
        else:
            refused.append(row)
    return batch.without(dict.fromkeys(refused, _RESERVED)) if refused else batch
