"""`Last` and times as the start of a subscription."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final, Literal, NamedTuple

from luxrelay.bus.model.requests import LAST_MAX
from luxrelay.errors import ClientArgumentError

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class Last:
    """A subscriber's ``start``: the newest stored messages of each topic, then the new ones."""

    count: int
    """How many, 1 to 10,000."""

    def __post_init__(self) -> None:
        """Refuse what no relay takes."""
        if type(self.count) is not int or not 1 <= self.count <= LAST_MAX:
            what = f"a whole number from 1 to {LAST_MAX:,} is expected"
            raise ClientArgumentError(what, where="Last", hint='start="latest" takes none')


Start = Literal["earliest", "latest"] | Last | datetime


class StoredStart(NamedTuple):
    """A start within the stored messages; one of its numbers is 0."""

    last: int = 0
    since_ms: int = 0


def unix_ms(time: datetime, where: str) -> int:
    """Return a time in milliseconds; raises `ClientArgumentError` if it has no time zone."""
    if time.utcoffset() is None:
        hint = "use datetime.now(UTC), or .astimezone() for local time"
        raise ClientArgumentError("the time has no time zone", where=where, hint=hint)
    return (time - _EPOCH) // timedelta(milliseconds=1)


def stored_start(start: object) -> StoredStart | None:
    """Return None for ``"earliest"`` and ``"latest"``; raise for what is no `Start`."""
    if isinstance(start, Last):
        return StoredStart(last=start.count)
    if isinstance(start, datetime):
        return StoredStart(since_ms=max(1, unix_ms(start, "start")))
    if start not in ("earliest", "latest"):  # a list is not hashable
        what = '"earliest", "latest", Last(count) or a datetime is expected'
        raise ClientArgumentError(what, where="start")
    return None
