"""`StreamQuota`: how many streams the multiplexed WebSockets of a listener may have.

The slot of a connection covers one stream, so a client is never worse off than with one
subscription on a socket. Only its further streams are counted here.
"""

from collections import Counter
from typing import Final, NamedTuple

from luxrelay.node.core.access.auth import Caller
from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.core.limits.refusals import busy_refusal

_USERS_PART: Final = 2
_ANONYMOUS_PART: Final = 16


class _Limit(NamedTuple):
    whose: str
    key: bytes
    most: int
    setting: str


class StreamQuota:
    """Counts streams; untrusted callers get a part, so that the operator always has room."""

    def __init__(self, config: GatewayConfig) -> None:
        self._config = config
        self._counts: Counter[_Limit] = Counter()

    def take(self, caller: Caller) -> None:
        """Count one more stream.

        Raises:
            GatewayError: a limit is reached (``gateway.busy``); nothing is counted.

        """
        limits = self._limits(caller)
        for each in limits:
            if self._counts[each] >= each.most:
                what = f"{each.whose} {each.most:,} streams beyond one for each WebSocket"
                raise busy_refusal(each.setting, what)
        self._counts.update(limits)

    def give_back(self, caller: Caller) -> None:
        """Count one stream less."""
        for each in self._limits(caller):
            self._counts[each] -= 1
            if not self._counts[each]:
                del self._counts[each]

    def _limits(self, caller: Caller) -> list[_Limit]:
        most, own = self._config.streams_max, self._config.user_streams_max
        everybody = _Limit("the relay has", b"", most, "streams_max")
        if caller.trusted:
            return [everybody]
        if caller.name:
            one, all_, part = "this user has", "end users have", _USERS_PART
        else:
            one, all_, part = "this address has", "callers without a token have", _ANONYMOUS_PART
        return [
            _Limit(one, caller.key, own, "user_streams_max"),
            _Limit(all_, b"", most // part, "streams_max"),
            everybody,
        ]
