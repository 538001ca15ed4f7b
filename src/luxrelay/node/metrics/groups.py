"""The metrics of consumer groups.

Each group has its own series, which `gateway.groups_max` bounds. End users choose the names of the
groups that they create with JWTs, so those groups are summed, under names that no alert reads.
"""

from collections.abc import Sequence
from typing import Final

from luxrelay.node.core.groups.values import GroupStatus, is_visitor
from luxrelay.node.metrics.families import Families, counter_family, gauge_family

_METRICS: Final = (
    (gauge_family, "lag", "Stored jobs that a consumer group has not acknowledged yet."),
    (gauge_family, "due", "Jobs of a group that wait only for a member."),
    (gauge_family, "delayed", "Jobs of a group that wait for a delay, a retry or such a job."),
    (gauge_family, "running", "Jobs that a group's members have."),
    (gauge_family, "unacknowledged", "Jobs that members have, or that await a retry."),
    (gauge_family, "parked_keys", "Record keys whose jobs wait behind a dead letter."),
    (gauge_family, "members", "Connected members of a consumer group."),
    (gauge_family, "peer_members", "Its members at the configured peers."),
    (counter_family, "redelivered", "Deliveries of a consumer group after a message's first."),
    (counter_family, "dead_lettered", "Messages that a group has given up as dead letters."),
    (counter_family, "dead_letters_evicted", "Messages evicted from a group's dead-letter topic."),
    (counter_family, "duplicates", "Messages that were not delivered because their id had run."),
    (counter_family, "expired", "Messages that left the store before a group had handled them."),
)
# All are gauges: a sum falls when a group is deleted, which Prometheus takes for a counter's reset.
_SUMS: Final = (
    ("members", "Connected members of all groups that JWTs have created."),
    ("lag", "Stored jobs that the groups of JWTs have not acknowledged yet."),
    ("dead_lettered", "Messages that the existing groups of JWTs have given up as dead letters."),
    ("expired", "Messages that left the store before an existing group of a JWT had handled them."),
)


def group_metrics(statuses: Sequence[GroupStatus]) -> Families:
    """Yield the metrics of each consumer group, and the sums of those that end users created."""
    yield from _of_each([each for each in statuses if not is_visitor(each.owner)])
    yield from _of_users([each for each in statuses if is_visitor(each.owner)])


def _of_users(statuses: Sequence[GroupStatus]) -> Families:
    description = "Consumer groups that JWTs have created."
    yield gauge_family("luxrelay_user_groups", description, len(statuses))
    for name, description in _SUMS:
        total = sum(getattr(each, name) for each in statuses)
        yield gauge_family(f"luxrelay_user_groups_{name}", description, total)
    blocked = sum(len(each.blocked) for each in statuses)
    description = "Messages that the groups of JWTs can neither deliver nor make dead letters."
    yield gauge_family("luxrelay_user_groups_blocked", description, blocked)
    age_ms = max((each.oldest.age_ms for each in statuses if each.oldest), default=0)
    description = "Age of the oldest job that is due or running in a group of a JWT; 0 without one."
    yield gauge_family("luxrelay_user_groups_oldest_age_seconds", description, age_ms / 1000)


def _of_each(statuses: Sequence[GroupStatus]) -> Families:
    for family, name, description in _METRICS:
        values = {(each.topic, each.name): getattr(each, name) for each in statuses}
        yield family(f"luxrelay_group_{name}", description, values, "topic", "group")
    blocked = {(each.topic, each.name): len(each.blocked) for each in statuses}
    description = "Messages that a group can neither deliver nor make dead letters."
    yield gauge_family("luxrelay_group_blocked", description, blocked, "topic", "group")
    ages = {(x.topic, x.name): x.oldest.age_ms / 1000 if x.oldest else 0 for x in statuses}
    description = "Age of a group's oldest job that is due or running; 0 without one."
    yield gauge_family("luxrelay_group_oldest_age_seconds", description, ages, "topic", "group")
    # Members' names change with every start, so only one that needs attention becomes a label.
    overdue = {
        (each.topic, each.name, job.holder or ""): job.held_ms / 1000
        for each in statuses
        if (job := each.overdue)
    }
    description = "How long a member has held a job that may hang; only the longest of each group."
    labels = "topic", "group", "member"
    yield gauge_family("luxrelay_group_overdue_seconds", description, overdue, *labels)
