"""`RelayRecords`: the seals and messages of one topic, read from a relay for an export."""

import json
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import pairwise
from struct import Struct
from typing import Final
from urllib.parse import urlencode

from luxrelay.base.parsing.wire import from_hex
from luxrelay.base.times import utc_text
from luxrelay.bus import MsgHeader, NamespaceId, seq_ranges, topic_namespace
from luxrelay.bus.erasure.orders import Order
from luxrelay.bus.model.history import CURSOR_BYTES
from luxrelay.bus.model.resolution import Resolution
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.seals.collect import SealAnswer, SealRequest, seal_parts
from luxrelay.bus.seals.erased import DatedErasure, DatedErasures
from luxrelay.bus.seals.lines import Content, order_of
from luxrelay.bus.seals.seal import SealedRun, SealPeriod
from luxrelay.bus.seals.unaccounted import UnsureErasures
from luxrelay.bus.seq_ranges import SeqRanges
from luxrelay.client import Checks, RelayClient, calls
from luxrelay.client.calls import Call, GatewayResponse
from luxrelay.client.core.resolved import POLL_S, resolved_call
from luxrelay.client.values import Message
from luxrelay.errors import ClientRefusedError, ClientRemoteError, InputError, ProofError

_PAGE_MESSAGES: Final = 1000
_RATE_WAIT_S: Final = 120.0
_LENGTHS: Final = Struct(">Ii?")
"""Precedes a message in the temporary file: the lengths of its header and its blob (-1 without
one), and whether that is an excerpt."""
_INCOMPLETE: Final = (
    "the relay's records of erasures for {} are incomplete, because they have reached their limit "
    "or began later, as after an upgrade from 0.7.0. Export from another relay or an archive, or "
    "prove the other days. For more records, raise store.max_storage_bytes"
)


class RelayRecords:
    """Reads `TopicRecords` from a relay; every call may raise the errors of the client.

    Args:
        client: The client that is connected to the relay.
        topic: The topic's name.
        wait_s: How long to wait, in all, for a period that has ended and is still open.
        warn: Shows a sentence to the user.
        is_exact: See `SealRequest.is_exact`.

    """

    def __init__(
        self,
        client: RelayClient,
        topic: str,
        wait_s: float,
        warn: Callable[[str], None],
        *,
        is_exact: bool = False,
    ) -> None:
        self._client, self._name, self._topic = client, topic, topic_namespace(topic)
        self._wait_s, self._warn = wait_s, warn
        self.signers: dict[str, str] = {}
        """The relays that are asked for their seals, with their members; see `survey`."""
        self._failed: set[str] = set()
        self._erased = DatedErasures()
        """What the relay has erased on the day of the last `seals`."""
        self._is_unsure = False
        """Whether its records of that are incomplete, and no message of the day has expired."""
        self._erased_by_head: dict[bytes, SeqRanges] = {}
        self._until_ms = 0
        self._is_exact = is_exact
        client.name_topic(topic)

    def survey(self, period: SealPeriod) -> str:
        """Learn the `signers` of a period; return the peer id of the relay itself."""
        self._until_ms, own = period.until_ms, ""
        for day in period.days():
            answer, own, _ = next(seal_parts(self._ask, SealRequest(self._topic, day)))
            self.signers |= {own: ""} | dict(answer.signers)
        return own

    def resolved(self, period: SealPeriod, members: list[str] | None = None) -> Resolution:
        """Return what the relay says of a period now."""
        return self._call(resolved_call(self._name, *period, members)[0])

    def seals(self, period: SealPeriod) -> Iterator[str]:
        """Yield the seal of each signer that gives one."""
        self._erased, self._erased_by_head = DatedErasures(), {}
        self._is_unsure = False
        for signer in [each for each in self.signers if each not in self._failed]:
            try:
                yield from self._seal(SealRequest(self._topic, period, signer))
            except (ClientRefusedError, ProofError) as error:
                if isinstance(error, ClientRefusedError) and error.status != 404:
                    raise
                self._failed.add(signer)  # or each further day would wait for it again
                self._warn(error.what if signer in error.what else f"{signer}: {error.what}")

    def _seal(self, request: SealRequest) -> list[str]:
        while True:
            parts = seal_parts(self._ask, request)
            answer, _, first = next(parts)
            is_open = any(each.kind == "open" for each in first.doubts)
            if not (is_open and self._has_waited(request.period)):
                answers = [answer, *(each for each, _, _ in parts)]
                if erased := [x for each in answers for x in each.erased]:  # only with its own seal
                    self._erased = DatedErasures(erased)
                if any(each.lacks_erased for each in answers):
                    # After an expiry, a head may be of a lane that has begun again.
                    self._is_unsure = not self.resolved(request.period).expired
                return [each.note for each in answers]

    def _has_waited(self, period: SealPeriod) -> bool:
        """Wait a moment for a period to close; False if it has not ended, or the time is up."""
        # The sender's clock, which has dated the last message, may be ahead of this one.
        if self._wait_s <= 0 or period.until_ms > 1000 * time.time() + 30_000:
            return False
        time.sleep(POLL_S)
        self._wait_s -= POLL_S
        return True

    def messages(self, period: SealPeriod) -> Iterator[tuple[MsgHeader, Content]]:
        """Yield the messages, the oldest first. A relay pages backwards, so a file turns them."""
        if period.until_ms > self._until_ms and len(self.signers) > 1:
            # Another relay's run goes on after the period, and its end may still be under way.
            rest = SealPeriod(self._until_ms, period.until_ms)
            while self.resolved(rest).state == "open" and self._has_waited(rest):
                pass
        try:
            with tempfile.TemporaryFile() as file:
                ends = [0]
                for page in self._pages(period):
                    ends.append(ends[-1] + file.write(b"".join(map(_packed, page))))
                for start, stop in reversed(list(pairwise(ends))):
                    file.seek(start)
                    yield from _unpacked(file.read(stop - start))
        except OSError as error:
            what = f"a day's messages do not fit into a temporary file: {error.strerror or error}"
            raise InputError(what, hint="set TMPDIR to a folder with more room") from error

    def _pages(self, period: SealPeriod) -> Iterator[list[Message]]:
        before = f"{period.until_ms:016x}".ljust(2 * CURSOR_BYTES, "0")
        checks = Checks(signatures=False)  # the export is verified as a whole
        while int(before[:16], 16) >= period.since_ms:
            call = calls.history(self._topic, _PAGE_MESSAGES, before, checks, displaced=True)
            page = self._call(call)
            found = sorted(page.messages, key=lambda each: order_of(each.header))
            yield [x for x in found if x.header.timestamp >= period.since_ms]
            if not page.has_more:
                return
            with suppress(ValueError):
                if 0 < int(page.next_cursor, 16) < int(before, 16):
                    before = page.next_cursor
                    continue
            raise ClientRemoteError("the relay's pages of history do not advance")

    def erased(self, run: SealedRun) -> SeqRanges:
        """Return what the relay has erased of a run."""
        return self._erased.of(run)

    def unsure(self, run: SealedRun) -> UnsureErasures:
        """Return what the lane's head adds; it lists only its latest empty slots, without times."""
        if not self._is_unsure:
            return UnsureErasures()
        if run.lane not in self._erased_by_head:
            self._erased_by_head[run.lane] = self._call(calls.head(NamespaceId(run.lane))).erased
        undated = seq_ranges.within(self._erased_by_head[run.lane], run.first, run.last)
        cause = _INCOMPLETE.format(utc_text(run.oldest_ms)[:10])
        return UnsureErasures(undated, [(run.first, run.last)], cause)

    def orders_of_run(self, run: SealedRun, seqs: SeqRanges) -> list[Order]:
        """Return the relay's erasure orders for some sequences of a run."""
        span = {"first": seqs[0][0], "last": seqs[-1][1]}
        return self._orders(lane=run.lane.hex(), time_ms=run.oldest_ms, **span)

    def orders_of_pack(self, pack_id: bytes) -> list[Order]:
        """Return the relay's erasure orders for records of a pack."""
        return self._orders(pack=pack_id.hex())

    def _orders(self, **fields: object) -> list[Order]:
        def read(response: GatewayResponse) -> list[Order]:
            return [Order.decode(each.encode()) for each in json.loads(response.body)["orders"]]

        query = urlencode({"topic": self._name, **fields})
        return self._call(Call(target=f"/v1/erasure-orders?{query}", read=read))

    def _ask(self, request: SealRequest) -> SealAnswer:
        fields = {"topic": self._name, **request.period._asdict(), "signer": request.signer}
        query = urlencode(fields | {"start": request.start.hex()})
        if self._is_exact:
            query += "&exact=true"
        return self._call(Call(target=f"/v1/seals?{query}", read=self._answer))

    def _call[Result](self, call: Call[Result]) -> Result:
        """Wait out the relay's limit on requests, which a long export reaches."""
        until = time.monotonic() + _RATE_WAIT_S
        while True:
            try:
                return self._client.call(call)
            except ClientRefusedError as error:
                wait_s = error.retry_after or POLL_S
                if error.status != 429 or time.monotonic() + wait_s > until:
                    raise
            time.sleep(wait_s)

    def _answer(self, response: GatewayResponse) -> SealAnswer:
        found = json.loads(response.body)
        signers = {k: str(v) for k, v in found["signers"].items()}
        erased = [
            DatedErasure(
                from_hex(x["namespaceId"]),
                *(int(x[k]) for k in ("first", "last", "oldestMs", "newestMs")),
            )
            for x in found.get("erased", ())
        ]
        lacks_erased = bool(found["lacksErased"])
        return SealAnswer(str(found["note"]), signers, erased, lacks_erased)


def _packed(message: Message) -> bytes:
    header, blob = message.header.encode(), message.excerpt or message.blob
    lengths = _LENGTHS.pack(len(header), -1 if blob is None else len(blob), bool(message.excerpt))
    return lengths + header + (blob or b"")


def _unpacked(data: bytes) -> Iterator[tuple[MsgHeader, Content]]:
    at = 0
    while at < len(data):
        header_bytes, blob_bytes, is_excerpt = _LENGTHS.unpack_from(data, at)
        start = at + _LENGTHS.size
        middle = start + header_bytes
        at = middle + max(0, blob_bytes)
        header, blob = MsgHeader.decode(data[start:middle]), data[middle:at]
        if is_excerpt:
            yield header, Excerpt.decode(header, blob)
        else:
            yield header, None if blob_bytes < 0 else blob
