"""Builds the path of messages into a relay: validation, `Ingest`, and the way of clients."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from luxrelay.bus import Code, NamespaceId, Verdict
from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.bus.crypto.kzg import load_kzg_setup
from luxrelay.bus.records.announcement import is_new_pack
from luxrelay.bus.verdict import ignore
from luxrelay.gossip import topic_for_namespace
from luxrelay.node.cluster.link.links import PeerLinks
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.core.access.budgets import UserBudgets
from luxrelay.node.core.access.lane_file import LANES_FILE, UserLaneFile
from luxrelay.node.core.blobs.missing import WantedBlobs
from luxrelay.node.core.commit.audience import Audience, OnlyCopyGuard
from luxrelay.node.core.commit.batch import Batch
from luxrelay.node.core.commit.clients import AdmissionRule, ClientIngest
from luxrelay.node.core.commit.delay_limit import within_half_the_ttl
from luxrelay.node.core.commit.lane_reserve import within_reserve
from luxrelay.node.core.commit.payload_limit import PayloadLimit
from luxrelay.node.core.commit.pipeline import Ingest
from luxrelay.node.core.commit.rates import NodeRates
from luxrelay.node.core.commit.receipts import ReceiptIssuer
from luxrelay.node.core.commit.shared_lanes import ContestedLanes
from luxrelay.node.core.commit.startup import POLICIES_UNKNOWN, StartupBarrier
from luxrelay.node.core.commit.tracing import Traces
from luxrelay.node.core.commit.validate import StoreKnowledge, Validator, ValidatorConfig
from luxrelay.node.core.fitness.monitor import FitnessMonitor
from luxrelay.node.lifecycle.first_catch_up import FirstCatchUp
from luxrelay.node.mesh.catch_up.listed_peers import is_unlisted, listed_peers
from luxrelay.node.mesh.catch_up.state import CatchUpState
from luxrelay.node.mesh.gossip.announce import MeshAnnouncer, Spread
from luxrelay.node.mesh.gossip.backlog import AnnouncementBacklog
from luxrelay.node.mesh.gossip.global_topics import GlobalTopics
from luxrelay.node.mesh.repair.notices import RepairNotices
from luxrelay.node.parts.foundation import BaseParts
from luxrelay.node.parts.message_limits import MessageLimits
from luxrelay.node.parts.peering import gossip_params_of, takes_new_packs, verifies_kzg
from luxrelay.node.policies import CurrentPolicies
from luxrelay.node.store import RelayStore
from luxrelay.node.store.config import CurrentTtls

_NOT_SWITCHED: Final = ignore(
    Code.CATCHING_UP, "this relay takes no packs of format 2; see node.pack_format", 1000
)
_SLOW_CLOCK_MS: Final = 5_000
_JUST_DELETED: Final = ignore(
    Code.CATCHING_UP, "the message is dated before the topic's deletion, a moment ago", 1000
)
_RESTRICTED: Final = ignore(
    Code.CATCHING_UP, "a new roster restricts the topic, whose last messages cross first", 1000
)


def validator_of(
    config: NodeConfig,
    store: RelayStore,
    policies: CurrentPolicies,
    guards: MessageLimits,
    clock_ms: Callable[[], int],
    *,
    refilling: Callable[[], bool],
) -> Validator:
    """Return the validator that a configuration asks for."""
    if config.kzg == "on":
        load_kzg_setup()
    return Validator(
        StoreKnowledge(store),
        policies,
        ValidatorConfig(
            ttl_ms=store.config.unnamed_ttl_ms(),
            namespace_ttls=CurrentTtls(store.config),
            bound_network=config.network if config.signing == "bound" else "",
            unsigned_sidecars=config.unsigned_sidecars,
            kzg=verifies_kzg(config),
            network=config.network,
            configured_peers=listed_peers(config),
        ),
        clock_ms,
        signed=policies.store.history,
        rates=guards.rates,
        fees=guards.charged_fees,
        provider=guards.provider,
        finality=guards.finality,
        meters=guards.meters,
        refilling=refilling,
    )


def ingest_of(
    base: BaseParts,
    guards: MessageLimits,
    catch_up: CatchUpState,
    *,
    wanted: WantedBlobs,
    fitness: FitnessMonitor,
    traces: Traces,
) -> Ingest:
    """Return what validates and stores the messages of every origin."""
    config, store, clock_ms = base.config, base.store, base.clock.now_ms

    def is_shared(topic: NamespaceId) -> bool:
        return base.membership.shares(base.names.name_of(topic))

    return Ingest(
        store,
        validator_of(config, store, base.policies, guards, clock_ms, refilling=catch_up.refills),
        wanted=wanted,
        fees=guards.charged_fees,
        fitness=fitness,
        is_unlisted=partial(is_unlisted, config),
        traces=traces,
        clock_ms=clock_ms,
        is_shared=is_shared if base.membership.closed else None,
    )


def backlog_of(
    base: BaseParts, rates: NodeRates, validator: Validator, notices: RepairNotices
) -> AnnouncementBacklog:
    """Return what delays the announcements that unlisted peers would drop."""
    config = base.config

    def is_limited(topic: NamespaceId) -> bool:
        peers = base.router._subscribers(topic_for_namespace(config.network, topic))  # noqa: SLF001
        return any(map(base.gossip.limits_us, peers))

    return AnnouncementBacklog(
        rates,
        topic_bytes_per_s=gossip_params_of(config).topic_bytes_per_s,
        inline_blob_max=config.inline_blob_max,
        is_limited=is_limited,
        policies=validator.history,
        behind=notices.tell_all,
        clock_ms=base.clock.now_ms,
    )


def announcer_of(
    base: BaseParts, spread: Spread, globals_: GlobalTopics, backlog: AnnouncementBacklog
) -> MeshAnnouncer:
    """Return what passes stored messages on to gossip."""
    alone, gossip = not base.expects_peers, base.gossip

    def is_standalone() -> bool:
        return alone and not gossip.has_had_peers

    def linked(topic: NamespaceId) -> int:
        links = base.links
        return links.receivers(topic, base.names.name_of(topic)) if links.backlogs else 0

    audience = Audience(
        is_standalone=is_standalone,
        is_there=lambda: not (is_standalone() or gossip.all_are_direct()),
        is_gossiped=base.hosted.is_gossiped,
        peer_follows=base.peer_follows,
        linked=linked,
    )
    return MeshAnnouncer(
        base.identity,
        spread,
        audience,
        globals_,
        network=base.config.network,
        inline_blob_max=base.config.inline_blob_max,
        passes=backlog.passes,
    )


def client_ingest_of(
    base: BaseParts,
    ingest: Ingest,
    *,
    barrier: StartupBarrier,
    rules: Sequence[AdmissionRule],
    receipts: ReceiptIssuer,
    announcer: MeshAnnouncer,
    only_copies: OnlyCopyGuard | None,
) -> ClientIngest:
    """Return the way of what clients publish."""
    limits = base.config.store_limits
    stored_max = min(limits.largest_blob, limits.blob_cache_bytes or MAX_BLOB_BYTES)

    def yields() -> bool:
        return any(x.linked and peer < base.host.peer_id for peer, x in base.links.inbound.items())

    def owes(up_to_ms: int) -> bool:
        peers = (x for x in base.links.backlogs.values() if x.attached and not x.is_partner)
        dates = (each.owed.lag(base.clock.now_ms())[1] for each in peers)
        return any(each is not None and each <= up_to_ms for each in dates)

    return ClientIngest(
        ingest,
        barrier=barrier,
        rules=rules,
        payloads=PayloadLimit(stored_max, base.config.inline_blob_max, announcer.audience),
        budgets=UserBudgets(
            base.store,
            base.config.gateway,
            UserLaneFile(base.config.data_dir / LANES_FILE),
            base.clock.now_ms,
        ),
        receipts=receipts,
        announcer=announcer,
        names=base.names,
        hosted=base.hosted,
        clock_ms=base.clock.now_ms,
        only_copies=only_copies,
        shared=ContestedLanes(base.store, yields, base.clock.now_ms, owes),
    )


def admission_rules_of(
    base: BaseParts, validator: Validator, first: FirstCatchUp, streams: PeerLinks
) -> list[AdmissionRule]:
    """Return the rules that only clients' messages must pass, in their order."""
    hosted = base.hosted

    def signed_topics_wait(batch: Batch) -> Batch:
        if not first.lacks_policies():
            return batch
        return _without_topics(batch, lambda topic: bool(validator.history(topic).records))

    def patterns_wait(batch: Batch) -> Batch:
        # With a new data folder the relay may have lost signed policies that it had from peers, so
        # any of these topics may only look open. The operator's clients go on without a peer.
        may_lack = hosted.patterns and base.known.unknown
        if may_lack and not (batch.trusted or batch.own) and streams.awaits_policies():
            return _without_topics(batch, hosted.by_pattern)
        return batch

    def restricted_topics_wait(batch: Batch) -> Batch:
        if (versions := base.membership.draining) is None:
            return batch
        stops = partial(versions[0].stops_sharing, versions[1])
        return _without_topics(batch, lambda topic: stops(base.names.get(topic)), _RESTRICTED)

    def ttl_ms_of(topic: NamespaceId) -> int:
        return base.store.config.ttl_ms_of(topic, base.names.get(topic))

    rules: list[AdmissionRule] = [signed_topics_wait, partial(within_half_the_ttl, ttl_ms_of)]
    rules.append(partial(_after_deletions, base))
    rules += [] if takes_new_packs(base.config) else [_without_new_packs]
    if base.membership.closed:
        rules.append(restricted_topics_wait)
    return [*rules, patterns_wait, partial(within_reserve, base.store, hosted)]


def _after_deletions(base: BaseParts, batch: Batch) -> Batch:
    """Have a sender try again if its message is dated just before its topic's deletion.

    A sender signs a message anew that is refused as expired at its second attempt. By then even a
    slow clock has passed the deletion, so the message is stored and the sender sees no error.
    """
    cut_offs, since_ms = base.store.config.cut_offs, base.clock.now_ms() - _SLOW_CLOCK_MS
    if cut_offs.latest_ms < since_ms:
        return batch
    recent = {x: ms for x in set(batch.parents) if (ms := cut_offs.of(x).table_ms) >= since_ms}
    pairs = enumerate(zip(batch.headers, batch.parents, strict=True))
    rows = [row for row, (header, topic) in pairs if header.timestamp <= recent.get(topic, -1)]
    return batch.without(dict.fromkeys(rows, _JUST_DELETED)) if rows else batch


def _without_new_packs(batch: Batch) -> Batch:
    """Refuse them for now: one would stop every older reader, and the switch may be under way."""
    topics = {batch.parents[row] for row, blob in enumerate(batch.blobs) if is_new_pack(blob)}
    return _without_topics(batch, topics.__contains__, _NOT_SWITCHED) if topics else batch


def _without_topics(
    batch: Batch, waits: Callable[[NamespaceId], bool], verdict: Verdict = POLICIES_UNKNOWN
) -> Batch:
    """Refuse the rows of some topics for now."""
    topics = set(filter(waits, set(batch.parents)))
    rows = (row for row, parent in enumerate(batch.parents) if parent in topics)
    return batch.without(dict.fromkeys(rows, verdict))
