"""`RetryRecord`: which dead letters were put back.

The relays keep that. Marker files keep it for this machine where they cannot.
"""

import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import urlencode

from luxrelay.base.os import fs
from luxrelay.base.os.files import make_folder, write_whole
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import MsgHeader
from luxrelay.bus.proofs.storage_receipt import peer_text
from luxrelay.bus.records.dead_letter import DeadLetter
from luxrelay.cli.process.output import printable
from luxrelay.client.calls import JSON_TYPE, Call, GatewayResponse
from luxrelay.client.connection import Connection, file_errors
from luxrelay.client.state.saved_sequence import state_folder
from luxrelay.errors import ClientRefusedError, ClientUnreachableError

_PATH: Final = "/v1/retries"

_Runs = dict[bytes, list[tuple[int, int, int]]]
"""For each lane: first and last sequence, and the newest timestamp."""


class PublishedLetter(NamedTuple):
    """A dead letter, with the header under which a relay has published it."""

    header: MsgHeader
    letter: DeadLetter
    from_relay: bool

    @property
    def id(self) -> str:
        """The original's content id, so that it is retried once however many groups failed."""
        return self.letter.header.content_id.hex()

    @property
    def signed_header(self) -> MsgHeader:
        """The job's header with the content id that was signed: for a record, that of its pack."""
        return MsgHeader.decode(self.letter.header.encode())


def signer_of(header: MsgHeader) -> str:
    """Return the peer id of the relay that has published a dead letter."""
    return peer_text(header.sender_pub_key[1:])


class RetryRecord:
    """Of one dead-letter topic, as it is when this is made."""

    def __init__(self, relays: Connection, topic: str) -> None:
        self._relays, self._topic, self._warned = relays, topic, False
        with relays.client() as client:
            target = f"{_PATH}?{urlencode({'topic': topic})}"
            self._runs = client.call(Call(target=target, read=_read))

    def has(self, found: PublishedLetter) -> bool:
        """Return whether a letter was put back."""
        header = found.header
        runs = self._runs.get(header.namespace_id, ())
        if any(a <= header.seq <= b and header.timestamp <= newest_ms for a, b, newest_ms in runs):
            return True
        # A mark that is named after the job, and not the letter, stands for all groups.
        marks = _mark(header.content_id.hex()), _mark(found.id)
        return any(each is not None and fs.exists(each) for each in marks)

    def add(self, letters: Sequence[PublishedLetter]) -> None:
        """Remember letters whose jobs were published."""
        ids = [each.header.content_id.hex() for each in letters]
        call = Call(
            method="POST",
            target=_PATH,
            read=lambda _: None,
            headers={"Content-Type": JSON_TYPE},
            body=json.dumps({"topic": self._topic, "contentIds": ids}).encode(),
            taken=frozenset({204}),
        )
        try:
            with self._relays.client() as client:
                client.call(call)
        except (ClientRefusedError, ClientUnreachableError) as error:
            if not self._warned:
                what = f"only this machine will know of these retries: {error.what}"
                print(f"luxrelay: warning: {printable(what)}", file=sys.stderr)
            self._warned = True
            for mark in filter(None, map(_mark, ids)):
                with file_errors(mark, "the record of retried dead letters"):
                    make_folder(mark.parent)
                    write_whole(mark, b"")


def _mark(name: str) -> Path | None:
    folder = state_folder()
    return folder and folder / "retried" / name


def _read(answer: GatewayResponse) -> _Runs:
    runs: _Runs = {}
    for each in json.loads(answer.body)["retried"]:
        run = int(each["first"]), int(each["last"]), int(each["newestMs"])
        runs.setdefault(from_hex(each["namespaceId"]), []).append(run)
    return runs
