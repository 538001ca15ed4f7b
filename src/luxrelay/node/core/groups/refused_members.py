"""`RefusedMembers`: those that were due a pack whose format they have not announced; no I/O.

A worker of 0.8.0 takes the end of its stream for a lost relay, and would join again for ever
without a word. It reports only a refused join.
"""

from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from luxrelay.bus.model.groups import JoinRequest
from luxrelay.bus.records.announcement import UNANNOUNCED, unannounced
from luxrelay.errors import GatewayError

REFUSED_MAX: Final = 4096
"""Beyond it the earliest is forgotten, and is refused again after its next such job."""


class RefusedMembers:
    """Of all groups of a relay, by name; on the loop."""

    def __init__(self) -> None:
        self._refused = OrderedDict[tuple[str, str, str], None]()

    @contextmanager
    def serving(self, request: JoinRequest, *, new_packs: bool) -> Iterator[None]:
        """Enclose a membership; raises `GatewayError` if the last of its name was refused."""
        name = request.topic, request.group, request.member
        if not new_packs and name in self._refused:
            raise unannounced()
        try:
            yield
        except GatewayError as error:
            if error.code == UNANNOUNCED and request.member:
                self._refused[name] = None
                if len(self._refused) > REFUSED_MAX:
                    self._refused.popitem(last=False)
            raise
