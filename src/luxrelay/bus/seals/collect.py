"""Collects the seals of all relays that have a topic, through the one relay that is asked."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from luxrelay.bus.seals.erased import DatedErasure
from luxrelay.bus.seals.seal import Seal, SealPeriod, read_seal
from luxrelay.errors import ProofError

PARTS_MAX: Final = 8192
"""The most parts of one seal, so that a lying relay cannot answer for ever. They hold four million
runs; 100,000 senders that publish in each hour of a day make 2.4 million."""
_SEAL_BYTES_MAX: Final = 1024**3
FETCH_S: Final = 20.0
"""How long a relay waits for a part of another relay's seal."""


class SealRequest(NamedTuple):
    """A request for one part of a seal."""

    topic: bytes
    """The topic's id."""
    period: SealPeriod
    """The period to seal, which lies within one UTC day."""
    signer: str = ""
    """The peer id of the relay that is to sign; empty for the one that is asked."""
    start: bytes = b""
    """`Seal.stop` of the part before."""
    name: str = ""
    """The topic's name, without which a relay that lacks it cannot tell who shares the topic."""
    is_exact: bool = False
    """Cut the runs to the period wherever possible, so that the seal needs no message outside it.

    Otherwise a run stays whole while the relay has all of it: an export then has the headers that
    a kept seal of a longer period needs.
    """


class SealAnswer(NamedTuple):
    """One part of a seal."""

    note: str
    signers: Mapping[str, str]
    """The peer ids of the relays of the cluster and of the members that share the topic, each with
    its member's name; that is empty without a consortium."""
    erased: Sequence[DatedErasure] = ()
    """What the relay has erased of that day, sent only with its own seal and spread over the
    parts."""
    lacks_erased: bool = False
    """Whether the relay's records of erasures are incomplete; the lanes' heads may then know of
    more."""


def seal_parts(
    ask: Callable[[SealRequest], SealAnswer], request: SealRequest
) -> Iterator[tuple[SealAnswer, str, Seal]]:
    """Yield each part of one relay's seal, with its signer, once it is verified.

    Raises:
        ProofError: an answer is invalid, or is not the part that was asked for.

    """
    before: Seal | None = None
    size = 0
    for _ in range(PARTS_MAX):
        signer, part = read_seal((answer := ask(request)).note)
        asked = request.topic, request.period, request.signer or signer, request.start
        is_next = before is None or part.continues(before)
        if not is_next or (part.topic, part.period, signer, part.start) != asked:
            raise ProofError("the relay has answered with another seal", where=signer)
        yield answer, signer, part
        if not part.stop:
            return
        if (size := size + len(answer.note)) > _SEAL_BYTES_MAX:
            break
        before, request = part, request._replace(signer=signer, start=part.stop)
    raise ProofError(f"the seal has over {PARTS_MAX:,} parts, or 1 GiB", where=request.signer)
