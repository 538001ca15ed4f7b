"""The health checks of consumer groups. They only warn, since any worker can cause them."""

from collections.abc import Callable, Iterator
from typing import Final

from luxrelay.base.settings.units import rounded_duration_text
from luxrelay.bus.model.history import place_text
from luxrelay.node.core.groups.registry import Groups
from luxrelay.node.core.groups.runner import GroupRunner
from luxrelay.node.core.groups.values import is_visitor
from luxrelay.node.health.problems import Problem
from luxrelay.node.store.quotas import WARN_BYTES_PERCENT

UNATTENDED_MS: Final = 30_000
"""How long a backlog may have no member, as while workers are replaced."""
EXPIRED_MS: Final = 600_000
"""How long the warning about lost messages lasts."""
_REMEDIES: Final = {
    "payload": "start the relay that has it; the group goes on when it comes, or expires",
    "dead_letter": "carry the dead-letter topic, give it room, and let the relay's key write to it",
}


def group_problems(groups: Groups, clock_ms: Callable[[], int]) -> Iterator[Problem]:
    """Yield one warning of each kind, which names the first group and counts the others."""
    every, now_ms = (x for _, x in sorted(groups.runners.copy().items())), clock_ms()
    runners = [each for each in every if not is_visitor(each.record.owner)]
    if blocked := [(x, found[0]) for x in runners if (found := x.overview.blocked())]:
        first = blocked[0][1]
        text = (
            f"{_named([x for x, _ in blocked])} is blocked at message {first.seq}: {first.detail}"
        )
        yield Problem("group-blocked", text, _REMEDIES[first.reason], failing=False)
    if parking := [x for x in runners if x.keys.parked()]:
        text = (
            f"{_named(parking)} has parked keys ({len(parking[0].keys.parked()):,}), "
            "whose later jobs wait behind a dead letter until they expire"
        )
        remedy = "see `group dead-letters`, then `group retry` or `group skip` each"
        yield Problem("group-parked", text, remedy, failing=False)
    if overdue := [(x, job) for x in runners if (job := x.overview.overdue())]:
        job = overdue[0][1]
        text = (
            f"{_named([x for x, _ in overdue])} may hang: {job.holder or 'a member'} has held "
            f"{place_text(job.header.seq, job.record)} for {job.held_ms // 1000:,} s"
        )
        remedy = "restart that worker and give its handler a time limit, or raise ack_wait_s"
        yield Problem("group-overdue", text, remedy, failing=False)
    if paused := [x for x in runners if x.overview.is_paused()]:
        text = f"{_named(paused)} has a worker that puts off jobs, which wait until they expire"
        remedy = "see the worker's log: its URL does not take them, or it cannot fetch a payload"
        yield Problem("group-paused", text, remedy, failing=False)
    splits = groups.splits()
    if split := [x for x in runners if splits.get(x.record.key)]:
        text = f"{_named(split)} is split: several relays hand out its jobs, so they run twice"
        remedy = "upgrade all relays, and let each name the others in gossip.peers"
        yield Problem("group-split", text, remedy, failing=False)
    elif split := [x for x in runners if x.record.key in splits]:
        text = (
            f"{_named(split)} is split if the peers that this relay cannot reach have workers too: "
            "its jobs then run twice"
        )
        remedy = "start those peers, or repair the network; the group then becomes one again"
        yield Problem("group-split", text, remedy, failing=False)
    if idle := [x for x in runners if 0 < x.unattended_since_ms <= now_ms - UNATTENDED_MS]:
        text = f"{_named(idle)} has a backlog and no members"
        remedy = "start its workers before the messages expire, or delete the group"
        yield Problem("group-backlog", text, remedy, failing=False)
    if filling := [x for x in runners if x.overview.filled_percent >= WARN_BYTES_PERCENT]:
        text = (
            f"the unfinished jobs of {_named(filling)} take about "
            f"{filling[0].overview.filled_percent} % of the quota; a full queue refuses publishers"
        )
        remedy = "add workers, or raise the topic's quota_bytes"
        yield Problem("group-filling", text, remedy, failing=False)
    yield from _evicted_ids(runners, now_ms)
    yield from _losses(groups, runners, now_ms)


def _evicted_ids(runners: list[GroupRunner], now_ms: int) -> Iterator[Problem]:
    if unsure := [x for x in runners if x.overview.ids_unsure_at_ms > now_ms - EXPIRED_MS]:
        text = f"{_named(unsure)} has no room for the ids of a whole window, so repeats may run"
        remedy = "raise store.max_storage_bytes, or shorten gateway.group_id_window_ms"
        yield Problem("group-ids", text, remedy, failing=False)


def _losses(groups: Groups, runners: list[GroupRunner], now_ms: int) -> Iterator[Problem]:
    if expiring := [(x, job) for x in runners if (job := x.overview.expiring)]:
        expiring.sort(key=lambda each: each[1][1])
        first, (header, at_ms) = expiring[0]
        text = (
            f"{_named([x for x, _ in expiring])} has not finished message {header.seq}, "
            f"which expires in {rounded_duration_text(at_ms - now_ms)}"
        )
        yield Problem("group-expiring", text, _sooner_or_longer(first), failing=False)
    if losing := [x for x in runners if x.warnings.expired_at_ms > now_ms - EXPIRED_MS]:
        first, was_evicted = losing[0], losing[0].warnings.was_evicted
        how = "were evicted" if was_evicted else "expired"
        text = f"{_named(losing)} has lost messages that {how} unhandled"
        remedy = _more_room(groups, first) if was_evicted else _sooner_or_longer(first)
        yield Problem("group-expired", text, remedy, failing=False)
    if evicted := [x for x in runners if x.letters.evicted_at_ms > now_ms - EXPIRED_MS]:
        text = f"{_named(evicted)} has lost dead letters, because their topic or the store is full"
        remedy = "put the others back with `group retry`, and raise their topic's quota_bytes"
        yield Problem("group-dead-letters", text, remedy, failing=False)


def _sooner_or_longer(runner: GroupRunner) -> str:
    if not (runner.members or runner.overview.members_elsewhere()):
        sooner = "start its workers"
    elif runner.overview.blocked() or runner.overview.overdue():
        sooner = "free the job that is blocked or hangs"
    elif runner.overview.is_paused():
        sooner = "repair what makes its worker pause"
    elif runner.overview.expiring and runner.overview.is_expiring_job_failing:
        sooner = "repair what makes that job fail, or limit the group's max_attempts"
    elif runner.keys.parked():
        sooner = "retry or skip the dead letters of its parked keys"
    elif runner.record.settings.ordered:
        sooner = "speed up its workers, which run one job of a sender at a time"
    elif runner.record.settings.by_key:
        sooner = "add workers, or speed them up, since they run one job of a record key at a time"
    else:
        sooner = "add workers"
    return f"{sooner}, or raise the topic's ttl_ms at each relay, which covers stored jobs too"


def _more_room(groups: Groups, runner: GroupRunner) -> str:
    if not (counted := groups.queue_groups(runner.record.topic)):
        return "raise the topic's quota_bytes, or make it a queue with queue_groups"
    if runner.record.name not in counted:
        return "add the group to the topic's queue_groups"
    return (
        "give all relays the same queue_groups, and room for the queue in store.max_storage_bytes"
    )


def _named(runners: list[GroupRunner]) -> str:
    record, others = runners[0].record, len(runners) - 1
    return f"the group {record.name} of {record.topic!r}" + (f" (and {others} more)" * bool(others))
