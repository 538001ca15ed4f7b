"""Builds the parts that keep and exchange the topics' tables."""

from functools import partial
from hashlib import sha256

from luxrelay.bus import MsgHeader, NamespaceId
from luxrelay.bus.policy import default_policy_hash
from luxrelay.bus.rules.validity import follows, judge
from luxrelay.node.cluster.link.links import PeerLinks
from luxrelay.node.cluster.refill import StartupRefill
from luxrelay.node.cluster.tables.copies import TableCopies
from luxrelay.node.cluster.tables.streams import TableStreams
from luxrelay.node.core.fitness.monitor import FitnessMonitor
from luxrelay.node.core.tables import TableService, TableSettings
from luxrelay.node.parts.foundation import BaseParts
from luxrelay.node.store.tables.tables import TableRules


def tables_of(
    base: BaseParts, fitness: FitnessMonitor, refill: StartupRefill, links: PeerLinks
) -> tuple[TableService, TableStreams]:
    """Return the relay's tables, have the store keep them, and add them to the refill."""
    config, store, clock_ms = base.config, base.store, base.clock.now_ms
    settings = TableSettings(base.topics.keeps_latest, lambda: base.topics.with_tables)

    def name_if_kept(topic: NamespaceId) -> str:
        if not settings.patterns():
            return ""
        name = base.hosted.name_of(topic) or store.tables.name_of(topic)
        return name if name and settings.is_kept(name) else ""

    rules = TableRules(
        name_if_kept=name_if_kept,
        admits=partial(_is_valid, base),
        policies=partial(_policies_text, base),
        deleted_ms=lambda topic: store.config.cut_offs.of(topic).table_ms,
        id_window_ms=config.gateway.group_id_window_ms,
        clock_ms=clock_ms,
    )
    store.tables.follow(rules)

    def expect_tables() -> None:
        if settings.patterns():
            store.tables.expect()

    expect_tables()
    base.topics.changed.subscribe(expect_tables)
    names, membership = base.names, base.membership
    copies = TableCopies(
        store,
        settings,
        names=names,
        membership=membership,
        admits_now=partial(_admits_now, base),
        bound_network=config.network if config.signing == "bound" else "",
        clock_ms=clock_ms,
    )
    streams = TableStreams(
        base.host,
        copies,
        membership=membership,
        meter=base.meters.peers,
        patterns=settings.patterns,
        partners_wait_s=config.sync_limits.refill_wait_ms / 1000,
        log_refilled=links.first_comparisons,
        clock_ms=clock_ms,
    )
    refill.add("tables", streams.attempt, passive=True)
    service = TableService(
        store, settings, names=names, fitness=fitness, membership=membership, clock_ms=clock_ms
    )
    return service, streams


def _is_valid(base: BaseParts, topic: NamespaceId, header: MsgHeader) -> bool:
    """Without signed policies, all that the log has taken is valid."""
    history = base.policies.store.history(topic)
    return history is None or judge(header, history).verdict.accepted


def _admits_now(base: BaseParts, topic: NamespaceId, header: MsgHeader) -> bool:
    if (history := base.policies.store.history(topic)) is None:
        hosted = base.hosted.entry(topic)
        return header.policy_hash == (hosted.policy_hash if hosted else default_policy_hash(topic))
    today = history.admitting(None, base.clock.now_ms()).values()
    return any(follows(header, each).accepted for each in today) or bool(history.lists(header))


def _policies_text(base: BaseParts, topic: NamespaceId) -> str:
    if (history := base.policies.store.history(topic)) is None:
        return ""
    documents = b"".join(each.policy_hash for each in (*history.records, *history.rivals))
    retirements = sum(map(len, history.retirements.values()))
    lists = len(history.closures), retirements, len(history.nodes) if retirements else 0
    return f"{sha256(documents).hexdigest()} {lists}"
