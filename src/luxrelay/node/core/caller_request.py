"""`CallerRequest`: a publish request with the rights and the CPU budget of its caller."""

from collections.abc import Callable, Iterable, Iterator

import trio

from luxrelay.base.limits.cost import Price
from luxrelay.base.limits.metering import PAYER
from luxrelay.bus import NamespaceId, lane
from luxrelay.bus.verdict import Receipt
from luxrelay.node.core.access.auth import Caller, Scope, authorize, authorize_senders
from luxrelay.node.core.commit.batch import Batch
from luxrelay.node.core.commit.request import (
    CommitOutcome,
    Decode,
    PublishOutcome,
    PublishRequest,
)
from luxrelay.node.core.limits.client_rates import Rates, payer_of


class CallerRequest(PublishRequest):
    """A publish request that is subject to its caller's rights and CPU budget.

    See `Relay.submit` for the arguments.
    """

    __slots__ = ("_account", "_advance_us", "_caller", "_prepaid", "_rates")

    def __init__(
        self,
        caller: Caller,
        rates: Rates,
        decode: Decode,
        size_bytes: int,
        done: Callable[[PublishOutcome], None],
        *,
        prepaid: bool,
        hold: bool,
    ) -> None:
        metered = PAYER.get() is not None
        super().__init__(decode, done, payer_of(caller), size_bytes, caller.names, metered, hold)
        self._caller, self._rates, self._prepaid = caller, rates, prepaid
        self._account, self._advance_us = rates.account(caller), 0.0

    def pay_in_advance(self) -> None:
        """Charge its bytes and its signatures; raises `GatewayError` if the caller is too fast."""
        if not self._account.prepaid_bytes(self.size_bytes):
            self._rates.publish(self._caller, self.size_bytes, trio.current_time())
        # The operator pays afterwards: only an untrusted caller would send forgeries in bulk.
        if not (self._prepaid or self._caller.trusted):
            self._advance_us = self._rates.signatures(self._caller, self.size_bytes)

    def authorize(self, batch: Batch) -> None:
        """Refuse the batch if a message is of a topic or a sender that the token does not allow."""
        caller = self._caller
        batch.trusted = caller.trusted
        if caller.topics is not None:
            authorize(caller, Scope.PUBLISH, topics=_topics_of(batch))
            # A header that borrows a stored sidecar would make that of another topic readable.
            batch.borrows_sidecars = False
            batch.user = caller.holder
        if caller.senders is not None:
            authorize_senders(caller, (header.sender_pub_key for header in batch.headers))

    def settle(self, outcome: CommitOutcome) -> None:
        """Charge its CPU time; of the signatures, only refused and repeated ones stay charged."""
        cost_us = self._rates.priced_us(self.cpu_s) if self.metered else 0.0
        if not (self._prepaid or isinstance(outcome, Exception)):
            cost_us += price_of_refused(outcome)
        if cost_us != self._advance_us:
            self._account.settle(cost_us - self._advance_us)


def _topics_of(batch: Batch) -> Iterator[NamespaceId]:
    """Yield each message's parent, and its own namespace unless that is its sender's lane there."""
    for header, parent in zip(batch.headers, batch.parents, strict=True):
        yield parent
        if header.namespace_id != lane(parent, header.sender_pub_key):
            yield header.namespace_id


def price_of_refused(receipts: Iterable[Receipt]) -> float:
    """Return the cost of the published messages that were not accepted, in microseconds."""
    return float(sum([bool(each.verdict) for each in receipts]) * Price.SIGNATURE)
