"""Decides whether a relay can be stopped: enough ready peers must hold what it holds.

They must also reach each other without it.
The relay's store is read from its folder and the peers are asked at their sync ports, so the answer
needs no token, and does not depend on whether the relay runs.
"""

import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from itertools import combinations
from typing import Final

from luxrelay.base.os import fs
from luxrelay.bus import NamespaceId
from luxrelay.bus.rules.validity import PolicyHistory, judge
from luxrelay.bus.seq_ranges import minus, named, union
from luxrelay.errors import LuxRelayError, StoreError
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.core.clock import wall_ms
from luxrelay.node.core.resolved.outlook import STALE_MS
from luxrelay.node.core.resolved.service import saved_table
from luxrelay.node.core.resolved.values import MarkSource, ResolvedTable
from luxrelay.node.core.subscriptions.reading import all_heads
from luxrelay.node.core.topics.policy_store import read_histories
from luxrelay.node.folder import STORE_FOLDER, topic_names
from luxrelay.node.mesh.catch_up.listed_peers import listed_peers
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.parts.certificates import client_tls_of
from luxrelay.node.parts.store import store_config_of
from luxrelay.node.store import NamespaceHead, NamespaceQuery, RelayStore
from luxrelay.node.store.durability.folder import MARKER
from luxrelay.sync import SyncClientConfig
from luxrelay.sync.heads import SeqRange
from luxrelay.sync.held import held_spans
from luxrelay.sync.rpc.readiness import ReadinessClient, is_peer

PAYLOADS_MAX: Final = 64
"""Large payloads of the newest slices that each peer is asked for; they travel after headers."""
_ROWS_MAX: Final = 100_000
_GAPS_MAX: Final = 1_000
_TOPICS_ASKED_MAX: Final = 64
_OBJECTIONS_MAX: Final = 20
_SETTLE_S: Final = 1.0
"""Time for what was just published to reach the peers, or a busy relay could never be stopped."""

_Listing = tuple[Mapping[NamespaceId, int], Mapping[NamespaceId, Sequence[SeqRange]]]
"""A peer's contiguous heads, and what it holds."""


@dataclass(slots=True)
class _Holdings:
    """What the relay holds of one topic."""

    lanes: dict[NamespaceId, Sequence[SeqRange]] = field(default_factory=dict)
    payloads: list[bytes] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class PeerReadiness:
    """What one peer has answered."""

    address: str
    counts: bool
    """Whether it answers and is ready, or is too old to say."""
    text: str
    lacks: Mapping[NamespaceId, int] = field(default_factory=dict)
    """Messages and payloads of this relay that it lacks, by topic."""
    peer_id: bytes = b""
    """Empty if it is not among this relay's ``gossip.peers``, or too old to say."""
    reaches: Mapping[bytes, bool | None] = field(default_factory=dict)
    """Whether it is connected to each of those; None if it is too old to say."""


@dataclass(frozen=True, slots=True)
class StopVerdict:
    """The answer, with what it rests on."""

    objections: Sequence[str]
    """Empty if the relay can be stopped."""
    peers: Sequence[PeerReadiness]
    notes: Sequence[str]
    is_alone: bool = False
    """It runs without peers, and must restart to admit its first one, which lacks its messages."""


def can_stop(config: NodeConfig, replicas: int, timeout_s: float | None) -> StopVerdict:
    """Return whether ``replicas`` ready sync peers hold each topic as this relay does.

    Raises:
        LuxRelayError: the store is there and cannot be opened, for another reason than damage.

    """
    if not config.sync_peers:
        return StopVerdict(["sync.peers is empty, so no other relay can be asked"], (), ())
    notes, held, table = list[str](), dict[NamespaceId, _Holdings](), None
    try:
        held, table = _holdings(config)
        notes += _members_behind(table) if table else ()
    except StoreError as error:
        if error.code != "store.corrupt":
            raise
        notes.append("this relay's store is damaged, so only the peers' readiness is checked")
    time.sleep(_SETTLE_S if held else 0)
    with ThreadPoolExecutor(len(config.sync_peers)) as pool:
        peers = list(pool.map(partial(_ask, config, held, timeout_s), config.sync_peers))
    ready = _without_newcomers([each for each in peers if each.counts], table, replicas)
    is_alone = table and all(each.is_member or each == table.own for each in table.rows)
    is_joined = ready and not ready[0].lacks
    if is_alone and config.consortium.roster and len(peers) == replicas == 1 and not is_joined:
        notes.append("this relay still runs alone; its peer gets the messages after the restart")
        return StopVerdict([], peers, notes, is_alone=True)
    if len(ready) < replicas:
        text = f"{replicas} ready peers are needed, and there are {len(ready)}"
        if len(peers) < replicas:
            text += f"; in a cluster of {len(peers) + 1}, give --replicas {len(peers)}"
        return StopVerdict([text], peers, notes)
    objections = [*_broken_links(ready, replicas), *_short_topics(config, held, ready, replicas)]
    if any(_linked(*pair) is None for pair in combinations(ready, 2)):
        notes.append("not all peers can say whether they reach each other; see their /status")
    if (more := len(objections) - _OBJECTIONS_MAX) > 0:
        objections[_OBJECTIONS_MAX:] = [f"the same goes for {more:,} more topics"]
    return StopVerdict(objections, peers, notes)


def _short_topics(
    config: NodeConfig, held: Iterable[NamespaceId], ready: Sequence[PeerReadiness], replicas: int
) -> Iterator[str]:
    topics = topic_names(config.data_dir)
    for parent in held:
        if (holders := sum(parent not in each.lacks for each in ready)) < replicas:
            name = topics.of(parent) or parent.hex()
            yield f"{replicas} ready peers must hold all of {name}, and {holders} do"


def _without_newcomers(
    ready: Sequence[PeerReadiness], table: ResolvedTable | None, replicas: int
) -> Sequence[PeerReadiness]:
    """Leave out a peer that only the changed file lists, if enough others remain.

    Relays with a roster admit a new one only after their restart, so it reaches nobody until then.
    """
    unlinked = (each for each in ready if each.peer_id and not any(each.reaches.values()))
    new = [x for x in unlinked if table and MarkSource(peer_text(x.peer_id)) not in table.rows]
    return ready if len(ready) - len(new) < replicas else [x for x in ready if x not in new]


def _linked(one: PeerReadiness, other: PeerReadiness) -> bool | None:
    """Return whether two peers are connected; None if neither can say."""
    answers = {one.reaches.get(other.peer_id), other.reaches.get(one.peer_id)} - {None}
    return any(answers) if answers else None


def _broken_links(ready: Sequence[PeerReadiness], replicas: int) -> Iterator[str]:
    """Yield why the ready peers cannot do without this relay, through which they may talk now."""
    links = {
        x.address: {y.address for y in ready if y is x or _linked(x, y) is not False} for x in ready
    }
    joined = links[ready[0].address] if ready else set()
    for _ in ready:
        joined = joined.union(*(links[each] for each in joined))
    for address, reached in links.items():
        # A relay collects receipts only from its own connections.
        if address not in joined or len(reached) < replicas:
            yield f"{address} has no connection to {', '.join(sorted(links.keys() - reached))}"


def _holdings(config: NodeConfig) -> tuple[dict[NamespaceId, _Holdings], ResolvedTable | None]:
    """Return what the store holds, and its table of the resolved time."""
    path, now_ms = config.data_dir / STORE_FOLDER, wall_ms()
    held: dict[NamespaceId, _Holdings] = {}
    if fs.is_dir(config.data_dir) and not fs.exists(path / MARKER):
        return held, None  # without the data folder, the command runs on the wrong machine
    histories = read_histories(config.data_dir, now_ms)
    with RelayStore.open_read_only(path, store_config_of(config), now_ms=now_ms) as store:
        for head in _unexpired(store, now_ms):
            gaps = store.gaps(head.namespace_id, _GAPS_MAX)
            spans, _ = held_spans(head.earliest_seq, head.latest_seq, gaps, _GAPS_MAX)
            if (history := histories.get(head.parent)) is not None:
                spans = tuple(named(minus(spans, union(_invalid(store, head, history, now_ms)))))
            held.setdefault(head.parent, _Holdings()).lanes[head.namespace_id] = spans
        for each in store.large_blobs(config.inline_blob_max, PAYLOADS_MAX, _ROWS_MAX, now_ms):
            for parent in {store.head(x).parent for x in store.blob_namespaces(each)} & held.keys():
                held[parent].payloads.append(each)
        return held, saved_table(store)


def _members_behind(table: ResolvedTable) -> Iterator[str]:
    """Yield warnings only: a partner must not be able to keep a relay from being stopped."""
    for member, row in sorted(table.rows.items()):
        if member.is_member and not row.unknown:
            times = {f"this relay may lack messages of {member.name}": row.floor_ms}
            if ours := table.peer_floors.get(member):
                times[f"{member.name} may lack this firm's messages"] = min(ours.values())
            for text, time_ms in times.items():
                if (age_s := (table.taken_ms - time_ms) // 1000) > STALE_MS / 1000:
                    yield f"{text} of the last {age_s:,} s; see `luxrelay consortium status`"


def _invalid(
    store: RelayStore, head: NamespaceHead, history: PolicyHistory, now_ms: int
) -> Iterator[SeqRange]:
    """Yield what a relay took of a removed writer while it was cut off; no peer ever takes it."""
    after = head.latest_seq
    while after > head.floor:
        query = NamespaceQuery(namespace_id=head.namespace_id, from_seq=after - 1, to_seq=after)
        found = store.query(query, now_ms).messages
        if not found or any(judge(each.header, history).verdict.accepted for each in found):
            return
        yield SeqRange(after, after)
        after -= 1


def _unexpired(store: RelayStore, now_ms: int) -> Iterator[NamespaceHead]:
    heads, ttl_ms_of = all_heads(store, None), store.config.ttl_ms_of
    return (x for x in heads if x.messages and x.latest_timestamp + ttl_ms_of(x.parent) > now_ms)


def _ask(
    config: NodeConfig, held: Mapping[NamespaceId, _Holdings], timeout_s: float | None, address: str
) -> PeerReadiness:
    patience, tls = SyncClientConfig.waiting(timeout_s), client_tls_of(config.sync_limits)
    lacks: Counter[NamespaceId] = Counter()
    try:
        with ReadinessClient(address, config=patience, tls=tls) as client:
            if not client.is_ready():
                return PeerReadiness(address, counts=False, text="is not ready; see its /healthz")
            listed = listed_peers(config)
            own = next((each for each in listed if is_peer(client, each)), b"")
            reaches = {each: client.reaches(each) for each in listed - {own}}
            # Two listings in all, where two for each topic would take minutes.
            whole = _listing(client, None) if len(held) > _TOPICS_ASKED_MAX else None
            for parent, ours in held.items():
                lacks[parent] = _lacking_at(client, whole or _listing(client, parent), ours)
    except LuxRelayError as error:
        return PeerReadiness(address, counts=False, text=f"does not answer: {error.what}")
    text = "is ready"
    if lacks.total():
        text += f", and lacks {lacks.total():,} messages or payloads"
    return PeerReadiness(
        address, counts=True, text=text, lacks=+lacks, peer_id=own, reaches=reaches
    )


def _listing(client: ReadinessClient, parent: NamespaceId | None) -> _Listing:
    # What a peer has had and has expired, evicted or thinned will not come back by waiting.
    had = {each.namespace_id: each.contiguous_seq for each in client.list_heads(parent)}
    return had, {each.namespace_id: each.spans for each in client.list_held(parent)}


def _lacking_at(client: ReadinessClient, listing: _Listing, ours: _Holdings) -> int:
    (had, holds), count = listing, 0
    for lane, spans in ours.lanes.items():
        settled = [SeqRange(1, had[lane])] if had.get(lane) else []
        count += sum(x.size for x in named(minus(spans, union(settled, holds.get(lane, ())))))
    for commitment in () if count else ours.payloads:
        answer = client.get_blob_parts(commitment, 0, 1)
        count += answer is None or answer.arriving
        if answer is not None:
            answer.parts.close()
    return count
