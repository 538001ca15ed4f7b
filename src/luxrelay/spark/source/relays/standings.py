"""How far each relay is ahead of a checkpoint, or behind it."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from luxrelay.errors import (
    SyncRemoteError,
    SyncUnreachableError,
)
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.connection import (
    connect,
)
from luxrelay.spark.source.offsets import (
    RelayStanding,
    head_seq,
    standing,
)
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.asking import ask_each
from luxrelay.spark.source.relays.signed_again import signed_again
from luxrelay.spark.source.relays.survey import Survey, Surveyor
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.rpc.changed_heads_calls import HorizonFields
from luxrelay.sync.rpc.client import RelaySyncClient

UNLISTED_MAX: Final = 20
"""Namespaces of a checkpoint that a relay is asked for by name because its list lacks them."""


def expected(
    options: SourceOptions, position: Position, survey: Survey, horizon: HorizonFields | None
) -> dict[str, int]:
    """Return the entries of the lanes that the relays should still know."""
    lasts = {name: last for name, last in position.lasts.items() if name not in position.left}
    if horizon is None or not survey.tell_horizons:
        return lasts
    given = {} if isinstance(options.starting, str) else options.starting
    dates = dict.fromkeys(given, MAX_I64) | dict(position.dates)
    # A lane's topic is not saved, so it may be the one with the shortest retention.
    oldest_ms = max([horizon.horizon_ms, *position.horizons.values()])
    return {name: last for name, last in lasts.items() if dates.get(name, 0) > oldest_ms}


def relay_standings(
    surveyor: Surveyor,
    offsets: Mapping[str, int],
    *,
    resumed: tuple[Mapping[str, int], int] | None = None,
) -> dict[str, RelayStanding]:
    """Return lag and arrears of each relay that answers, against the offsets of a checkpoint.

    ``resumed`` has the offsets from which this run began, and when they were reached.
    """
    try:
        options, by_relay = surveyor.options, surveyor.survey().stated
    except SyncUnreachableError:
        return {}
    found = standings_by_heads(options, by_relay, offsets)
    if resumed is not None:
        for relay, stands in found.items():
            with connect(relay, options) as client, suppress(SyncUnreachableError, SyncRemoteError):
                lanes = signed_again(client, by_relay[relay], *resumed)
                found[relay] = replace(stands, signed_again=tuple(lanes))
    return found


def standings_by_heads(
    options: SourceOptions, heads: Mapping[str, Sequence[PeerHead]], offsets: Mapping[str, int]
) -> dict[str, RelayStanding]:
    """Return `relay_standings` from heads that were listed already."""
    named = {namespace.hex() for namespace in options.namespaces}
    read = {name: seq for name, seq in offsets.items() if seq and (not named or name in named)}

    def ask(relay: str, client: RelaySyncClient) -> tuple[RelayStanding, set[str]]:
        listed = heads[relay]
        unlisted = sorted(read.keys() - {head.namespace_id.hex() for head in listed})
        asked = [client.get_head(bytes.fromhex(name)) for name in unlisted[:UNLISTED_MAX]]
        # A store may leave idle namespaces out of its list. One that knows any of those asked for
        # is taken to know the rest.
        spared = set(unlisted[UNLISTED_MAX:]) if any(map(head_seq, asked)) else set()
        judged = {name: seq for name, seq in read.items() if name not in spared}
        known = {head.namespace_id.hex() for head in (*listed, *asked) if head_seq(head)}
        return standing([*listed, *asked], judged), judged.keys() - known

    answers, _ = ask_each(options, heads, ask)
    unknown = [names for _, names in answers.values()]
    elsewhere = len(answers) < len(options.relays) or not set.intersection(*unknown)
    return {x: replace(stands, _known_elsewhere=elsewhere) for x, (stands, _) in answers.items()}
