"""`RetryRecord`: which dead letters were put back or skipped, and which park a key.

The relays keep that. Marker files keep it for this machine where they cannot.
"""

import json
import sys
from collections.abc import Sequence
from functools import partial
from itertools import batched
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import urlencode

from luxrelay.base.os import fs
from luxrelay.base.os.files import make_folder, write_whole
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import MsgHeader
from luxrelay.bus.model.groups import REPORTED_MAX
from luxrelay.bus.proofs.storage_receipt import peer_text
from luxrelay.bus.records.dead_letter import DeadLetter
from luxrelay.cli.process.output import printable
from luxrelay.client.calls import JSON_TYPE, Call, GatewayResponse
from luxrelay.client.connection import Connection, file_errors
from luxrelay.client.state.saved_sequence import state_folder
from luxrelay.errors import ClientRefusedError, ClientUnreachableError

_PATH: Final = "/v1/retries"

_Runs = dict[bytes, list[tuple[int, int, int]]]
"""The ranges of retried letters in each lane: first and last sequence, and newest timestamp."""


class PublishedLetter(NamedTuple):
    """A dead letter, with the header under which a relay has published it."""

    header: MsgHeader
    letter: DeadLetter
    from_relay: bool
    source: str
    """The topic that has it."""

    @property
    def id(self) -> str:
        """The original's content id, so that it is retried once however many groups failed."""
        return self.letter.header.content_id.hex()

    @property
    def signed_header(self) -> MsgHeader:
        """The job's header with the content id that was signed: for a record, that of its pack."""
        return MsgHeader.decode(self.letter.header.encode())


class ParkingLetter(NamedTuple):
    """A dead letter behind which a key's jobs wait; the letter itself may be gone."""

    source: str
    topic: str
    group: str
    letter_id: bytes
    key_hash: bytes
    has_lost: bool
    """Jobs that may be later ones of its key have expired since."""


def signer_of(header: MsgHeader) -> str:
    """Return the peer id of the relay that has published a dead letter."""
    return peer_text(header.sender_pub_key[1:])


class RetryRecord:
    """A snapshot of the retried and parking letters of the topics that `read` was given."""

    def __init__(self, relays: Connection) -> None:
        self._relays = relays
        self._warned = False
        self._runs: _Runs = {}
        self.parking: dict[bytes, ParkingLetter] = {}
        """The dead letters that park a record key, by their own content ids."""

    def read(self, source: str) -> None:
        """Ask a relay about the letters of a topic."""
        with self._relays.client() as client:
            target = f"{_PATH}?{urlencode({'topic': source})}"
            runs, parking = client.call(Call(target=target, read=partial(_read, source)))
        self._runs |= runs
        self.parking |= {each.letter_id: each for each in parking}

    def parks(self, found: PublishedLetter) -> ParkingLetter | None:
        """Return what is known of a letter behind which a key waits."""
        return self.parking.get(found.header.content_id)

    def has(self, found: PublishedLetter) -> bool:
        """Return whether a letter was put back or skipped."""
        header = found.header
        if self.parks(found):  # the relay that has recorded it did not know of the key
            return False
        runs = self._runs.get(header.namespace_id, ())
        if any(a <= header.seq <= b and header.timestamp <= newest_ms for a, b, newest_ms in runs):
            return True
        # A mark that is named after the job, and not the letter, stands for all groups.
        marks = _mark(header.content_id.hex()), _mark(found.id)
        return any(each is not None and fs.exists(each) for each in marks)

    def record(self, source: str, letter_ids: Sequence[bytes], *, skipped: bool = False) -> None:
        """Have the relays record letters and release their keys; with none, check the token."""
        for some in list(batched(letter_ids, REPORTED_MAX, strict=False)) or [()]:
            body: dict[str, object] = {"topic": source, "contentIds": [x.hex() for x in some]}
            if skipped and self.parking:  # it matters only to keys
                body["skipped"] = True
            call = Call(
                method="POST",
                target=_PATH,
                read=lambda _: None,
                headers={"Content-Type": JSON_TYPE},
                body=json.dumps(body).encode(),
                taken=frozenset({204}),
            )
            with self._relays.client() as client:
                client.call(call)

    def add(self, letters: Sequence[PublishedLetter]) -> None:
        """Remember letters whose jobs were published."""
        for source in {each.source for each in letters}:
            ids = [each.header.content_id for each in letters if each.source == source]
            try:
                self.record(source, ids)
            except (ClientRefusedError, ClientUnreachableError) as error:
                if not self.parking.keys().isdisjoint(ids):
                    error.hint = "their keys stay parked; run this command again"
                    raise
                self._mark_here(ids, error.what)

    def _mark_here(self, letter_ids: Sequence[bytes], why: str) -> None:
        if not self._warned:
            what = f"only this machine will know of these retries: {why}"
            print(f"luxrelay: warning: {printable(what)}", file=sys.stderr)
        self._warned = True
        for mark in filter(None, (_mark(each.hex()) for each in letter_ids)):
            with file_errors(mark, "the record of retried dead letters"):
                make_folder(mark.parent)
                write_whole(mark, b"")


def _mark(name: str) -> Path | None:
    folder = state_folder()
    return folder and folder / "retried" / name


def _read(source: str, answer: GatewayResponse) -> tuple[_Runs, list[ParkingLetter]]:
    value = json.loads(answer.body)
    runs: _Runs = {}
    for each in value["retried"]:
        run = int(each["first"]), int(each["last"]), int(each["newestMs"])
        runs.setdefault(from_hex(each["namespaceId"]), []).append(run)
    parking = [
        ParkingLetter(
            source,
            str(each["topic"]),
            str(each["group"]),
            from_hex(each["letterId"]),
            from_hex(each["keyHash"]),
            bool(each["lostSince"]),
        )
        for each in value.get("parked", ())
    ]
    return runs, parking
