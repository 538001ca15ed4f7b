"""Recognises a listed relay that has never answered among the sync addresses of a cluster.

Relays name their peers as their ``sync.peers`` does, such as ``10.0.0.2:9641``. A job may list the
same relay as ``relay-2.example:9641``, or by its gateway's port as ``10.0.0.2:9645``.
"""

import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Final

from luxrelay.client.io.waiting import addresses_of

_LOOK_UP_S: Final = 2.0


def sync_addresses(
    absent: Collection[str], clusters: Mapping[str, Collection[str]]
) -> dict[str, str]:
    """Return the sync address of each absent relay that belongs to one of some clusters.

    ``clusters`` has the names that each answering relay gives to its cluster, by listed address.
    """
    peers = {(relay, name) for relay, names in clusters.items() for name in names if ":" in name}
    if not (unnamed := {*absent} - {name for _, name in peers}) or not peers:
        return {}
    hosts = _spellings({_host(each) for each in (*unnamed, *clusters)})

    def is_same(address: str, relay: str, peer: str) -> bool:
        if _host(peer) not in hosts[_host(address)]:
            return False
        # One machine can run relays of several clusters, so the host alone proves nothing. But a
        # cluster's relays on different machines have their gateways at one port.
        is_elsewhere = hosts[_host(relay)].isdisjoint(hosts[_host(address)])
        return _port(address) == _port(peer) or (is_elsewhere and _port(address) == _port(relay))

    return {x: peer for x in unnamed for relay, peer in sorted(peers) if is_same(x, relay, peer)}


def _spellings(hosts: Collection[str]) -> dict[str, set[str]]:
    """Return each host with its IP addresses. No name that a relay has stated is looked up."""
    found, until = {host: {host} for host in hosts}, time.monotonic() + _LOOK_UP_S
    for host in hosts:
        with suppress(OSError, UnicodeError):
            entries = addresses_of(host, 0, max(0.0, until - time.monotonic()))
            found[host] |= {str(each[4][0]) for each in entries}
    return found


def _host(address: str) -> str:
    return address.rpartition(":")[0].strip("[]").removesuffix(".").lower()


def _port(address: str) -> str:
    return address.rpartition(":")[2]
