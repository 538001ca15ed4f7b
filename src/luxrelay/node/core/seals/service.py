"""`SealService`: answers a client with this relay's seal, or with one that it fetches."""

from collections.abc import Awaitable, Callable

import trio

from luxrelay.bus.seals.collect import SealAnswer, SealRequest
from luxrelay.bus.seals.seal import read_seal
from luxrelay.errors import GatewayError, ProofError
from luxrelay.node.core.seals.signer import SealSigner


class SealService:
    """Answers a client with this relay's seal, or with one fetched from another relay.

    It is created on the loop. Every call may raise `GatewayError`.

    Args:
        signer: Signs this relay's own seals.
        fetch: Returns the note of the relay that a request names.
    """

    def __init__(self, signer: SealSigner, fetch: Callable[[SealRequest], Awaitable[str]]) -> None:
        self._signer, self._fetch = signer, fetch
        self._token = trio.lowlevel.current_trio_token()

    async def fetched(self, request: SealRequest) -> str | None:
        """Return the note of another relay; None if this one is to sign."""
        if not request.period.is_within_a_day:
            raise GatewayError("the period of a seal must lie within one UTC day, and not be empty")
        if request.signer in {"", self._signer.peer_id}:
            return None
        if request.signer not in self._signer.signers(request):
            raise no_seal(
                request, "it is not of this cluster, or of a member that shares the topic"
            )
        return await self._fetch(request._replace(name=self._signer.topic(request).name))

    def answer(self, request: SealRequest, fetched: str | None) -> SealAnswer:
        """Return the answer with the result of `fetched`; blocks."""
        if fetched is None:
            return self._signer.sign(request)._replace(signers=self._signer.signers(request))
        # Reading a note costs about as much as making it. So a client uses up its own CPU budget
        # here before it uses up this firm's budget at a partner, which also pays for messages.
        try:
            read_seal(fetched)
        except ProofError as error:
            raise no_seal(request, error.what) from error
        return SealAnswer(fetched, self._signer.signers(request))

    def answer_in_thread(self, request: SealRequest) -> SealAnswer:
        """Do both, from a thread that may wait for the other relay."""
        try:
            fetched = trio.from_thread.run(self.fetched, request, trio_token=self._token)
        except (trio.RunFinishedError, trio.Cancelled) as error:
            raise GatewayError("the relay is stopping", code="gateway.busy") from error
        return self.answer(request, fetched)


def no_seal(request: SealRequest, why: str) -> GatewayError:
    """Return the error for a relay whose seal cannot be had."""
    return GatewayError(f"no seal of {request.signer}: {why}", hint="", code="gateway.absent")
