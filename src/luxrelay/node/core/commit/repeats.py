"""Recognises a publish request that a browser or proxy has repeated without telling its client.

A publisher that meets a duplicate at its first attempt has to assume that another process with its
key signed the same bytes, and publishes its payload again. So a publisher may give a random name
with its requests, and what its own request has stored is reported to it as accepted, every time.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Final

from luxrelay.bus import VerdictKind
from luxrelay.bus.verdict import Receipt
from luxrelay.errors import GatewayError

REQUESTS_MAX: Final = 16_384
"""Requests that are remembered; a repetition of an older one meets duplicates."""

Receipts = Sequence[Receipt]


@dataclass(slots=True)
class _RequestCopies:
    """The combined results of the repeats of one request."""

    accepted: int = 0
    """One bit for each message."""
    unfinished: int = 0
    """Counts the copies that are under way or cancelled; each may have stored any message."""

    def finish(self, receipts: Receipts) -> Receipts:
        self.unfinished -= 1
        corrected = list(receipts)
        for index, receipt in enumerate(receipts):
            if receipt.verdict == VerdictKind.ACCEPT:
                self.accepted |= 1 << index
            elif receipt.stored and (self.unfinished or self.accepted >> index & 1):
                corrected[index] = replace(receipt, verdict=VerdictKind.ACCEPT, code=0, reason="")
        return corrected


class RepeatedRequests:
    """The newest requests of named publishers; on the loop."""

    def __init__(self, requests_max: int = REQUESTS_MAX) -> None:
        self._requests_max = requests_max
        self._requests: OrderedDict[int, _RequestCopies] = OrderedDict()

    def begin(
        self, caller: Hashable, publisher: str, body: bytes | memoryview
    ) -> Callable[[Receipts], Receipts]:
        """Return the function that corrects a publish's receipts; give it none after a refusal."""
        if not publisher:
            return lambda receipts: receipts
        # Python's hash has 64 bits and a secret key, and keeps neither name nor body in memory.
        attempts = self._requests.setdefault(hash((caller, publisher, body)), _RequestCopies())
        if len(self._requests) > self._requests_max:
            self._requests.popitem(last=False)
        attempts.unfinished += 1
        return attempts.finish

    @contextmanager
    def attempt(
        self, caller: Hashable, publisher: str, body: bytes | memoryview
    ) -> Iterator[Callable[[Receipts], Receipts]]:
        """Enclose a publish; yield what `begin` returns."""
        corrected = self.begin(caller, publisher, body)
        try:
            yield corrected
        except GatewayError as error:
            if stored_nothing(error):
                corrected(())
            raise


def stored_nothing(error: Exception) -> bool:
    """Return whether a publish has failed before any of its messages was stored."""
    return isinstance(error, GatewayError) and error.code != "gateway.replicas"
