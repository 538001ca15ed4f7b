"""`Group`: the name and the settings of a consumer group."""

from dataclasses import KW_ONLY, dataclass
from typing import Literal

from luxrelay.bus.model.groups import (
    ACK_WAIT_MS_MIN,
    ATTEMPTS_MAX,
    GROUP_NAME,
    GROUP_NAME_RULE,
    WAIT_MS_MAX,
)
from luxrelay.errors import ClientArgumentError


@dataclass(frozen=True, slots=True)
class Group:
    """A consumer group, for the argument ``group`` of a subscriber.

    The relay keeps the settings. One that is None stays as it is, or gets its default in a new
    group; any other replaces the group's when this member joins.
    """

    name: str
    """Subscribers with the same topic and name share the messages."""
    _: KW_ONLY
    ordered: bool | Literal["key"] | None = None
    """``"key"`` runs the jobs of each key one at a time and in order, whoever has sent them. True
    does so for each sender's; default False."""
    ack_wait_s: float | None = None
    """Seconds that a member has for a message before another one gets it; default 30."""
    max_attempts: int | None = None
    """Deliveries after which a message becomes a dead letter; default 5, and 0 for no limit."""
    dead_letters: str | None = None
    """Their topic. By default ``TOPIC/dead-letters``, if the relay carries that and the token may
    publish to it; otherwise the message is retried every ``ack_wait_s``."""
    ids_per_sender: bool | None = None
    """Jobs of different senders are different, also if they have the same id or key; default False.
    Set it if end users publish, or one of them could keep another's job from running."""

    def __post_init__(self) -> None:
        """Refuse what no relay accepts."""
        if type(self.name) is not str or not GROUP_NAME.fullmatch(self.name):
            raise ClientArgumentError(f"a group's name has {GROUP_NAME_RULE}", where="group")
        if self.ordered not in (None, False, True, "key"):
            raise ClientArgumentError('True, False or "key" is expected', where="ordered")
        if self.ack_wait_s is not None:
            milliseconds(self.ack_wait_s, "ack_wait_s", low_ms=ACK_WAIT_MS_MIN)
        attempts = self.max_attempts
        if attempts is not None and not (type(attempts) is int and 0 <= attempts <= ATTEMPTS_MAX):
            what = f"a whole number from 0 to {ATTEMPTS_MAX} is expected"
            raise ClientArgumentError(what, where="max_attempts")


def milliseconds(seconds: object, where: str, *, low_ms: int = 0) -> int:
    """Return a timeout or a delay as a relay takes it; raise `ClientArgumentError` for another."""
    if not isinstance(seconds, int | float) or not low_ms <= 1000 * seconds <= WAIT_MS_MAX:
        what = f"seconds from {low_ms / 1000:g} to {WAIT_MS_MAX // 1000:,} are expected"
        raise ClientArgumentError(what, where=where)
    return round(1000 * seconds)
