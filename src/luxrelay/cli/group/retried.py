"""`RetryRecord`: what the relays know of dead letters: retried, skipped, or parking a key."""

import json
from collections.abc import Sequence
from functools import partial
from itertools import batched
from typing import Final, NamedTuple
from urllib.parse import urlencode

from luxrelay.base.os import fs
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import MsgHeader
from luxrelay.bus.model.groups import REPORTED_MAX
from luxrelay.bus.proofs.storage_receipt import peer_text
from luxrelay.bus.records.dead_letter import DeadLetter
from luxrelay.client.calls import JSON_TYPE, Call, GatewayResponse
from luxrelay.client.connection import Connection
from luxrelay.client.state.saved_sequence import state_folder

ID_CHARS: Final = 12
"""How much of an id is shown."""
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
        self._runs: _Runs = {}
        self.retrying: set[bytes] = set()
        """The letters whose retries have not ended, by their own content ids."""
        self.parking: dict[bytes, ParkingLetter] = {}
        """The dead letters that park a record key, by their own content ids."""

    def read(self, source: str) -> None:
        """Ask a relay about the letters of a topic."""
        with self._relays.client() as client:
            target = f"{_PATH}?{urlencode({'topic': source})}"
            runs, parking, retrying = client.call(Call(target=target, read=partial(_read, source)))
        self._runs |= runs
        self.retrying |= retrying
        self.parking |= {each.letter_id: each for each in parking}

    def parks(self, found: PublishedLetter) -> ParkingLetter | None:
        """Return what is known of a letter behind which a key waits."""
        return self.parking.get(found.header.content_id)

    def has(self, found: PublishedLetter) -> bool:
        """Return whether a letter was skipped, or retried to the end."""
        header = found.header
        # A relay may have recorded it without knowing of its key, or before a further retry.
        if self.parks(found) or self.is_retrying(found):
            return False
        runs = self._runs.get(header.namespace_id, ())
        if any(a <= header.seq <= b and header.timestamp <= newest_ms for a, b, newest_ms in runs):
            return True
        return _is_marked(header.content_id.hex()) or _is_marked(found.id)

    def is_retrying(self, found: PublishedLetter) -> bool:
        """Return whether a letter's retry has been asked for, and has not ended."""
        return found.header.content_id in self.retrying

    def skip(self, source: str, letter_ids: Sequence[bytes]) -> None:
        """Have the relays give up on letters, and release their keys."""
        for some in batched(letter_ids, REPORTED_MAX, strict=False):
            body = {"topic": source, "contentIds": [x.hex() for x in some], "skipped": True}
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


def _is_marked(name: str) -> bool:
    """Return whether a command up to 0.9.0 has noted a retry on this machine alone."""
    folder = state_folder()
    return folder is not None and fs.exists(folder / "retried" / name)


def _read(source: str, answer: GatewayResponse) -> tuple[_Runs, list[ParkingLetter], set[bytes]]:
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
    return runs, parking, set(map(from_hex, value.get("retrying", ())))
