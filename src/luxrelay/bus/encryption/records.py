"""Encrypts and decrypts records, each by itself. No I/O.

Theory of operation
-------------------
    payload := [request line] ‖ marker ‖ key id ‖ HPKE(secret) ‖ n u16 ‖ body
    body    := AES-GCM(data key n of the secret, 32 zero bytes ‖ length u16 ‖ attributes ‖ payload)

*Each record has all that opens it*, so excerpts, tables, erasure and dead letters need not know of
encryption. The id, the record key and the mark of a deletion stay in the cell, for the relays.
*One secret serves many records*, because HPKE costs fifty times as much as AES-GCM. Their data keys
are the secret's AES-CTR stream, so one of them discloses no other.
*The zero bytes commit to the key.* Without them a sender could make an AES-GCM ciphertext that two
keys open to two texts (Albertini et al., 2022, the padding fix).
*Both ciphers are bound to the topic and the sender*, so nobody can sign another's ciphertext and
have it read as their own. The body is also bound to what stays outside it.

Source: vectors/encryption/FORMAT.md.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import batched, repeat
from typing import Final, NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from luxrelay.bus.encryption.keyring import TopicSecrets
from luxrelay.bus.encryption.keys import (
    HPKE_BYTES,
    KEY_BYTES,
    KEY_ID_BYTES,
    NONCE,
    TAG_BYTES,
    hpke_decrypt,
    hpke_encrypt,
    key_id,
)
from luxrelay.bus.model.groups import REQUEST_LINE
from luxrelay.bus.records.body import Columns
from luxrelay.bus.records.envelope import MessageEnvelope, unwrap
from luxrelay.bus.records.field_columns import decode_columns
from luxrelay.bus.records.fields import Row, decode_fields, encode_fields, is_old_cell, plain_blob
from luxrelay.errors import DecryptionError

ENCRYPTED_MARKER: Final = b"\xffluxenc1"
_ID_END: Final = len(ENCRYPTED_MARKER) + KEY_ID_BYTES
_NUMBER_AT: Final = _ID_END + KEY_BYTES + HPKE_BYTES
_BODY_AT: Final = _NUMBER_AT + 2
_ZEROS: Final = bytes(32)
_ATTRIBUTES_AT: Final = len(_ZEROS) + 2
_NO_ATTRIBUTES: Final = bytes(_ATTRIBUTES_AT)
OVERHEAD_BYTES: Final = _BODY_AT + _ATTRIBUTES_AT + TAG_BYTES
"""What encryption adds to a record."""

_TAG: Final = b"lux.record.v1"
_REQUEST: Final = b"REQ1 "
_EMPTY_CELL: Final = b"R\0"
_NUMBERS: Final = 1 << 16
_KEYS_AT_ONCE: Final = 256
"""The data keys whose numbers have the same first byte are derived together."""
_CACHED_MAX: Final = 1024
"""A decryptor keeps this many secrets, and as many blocks of data keys of 16 KiB each."""


class Decrypted(NamedTuple):
    """Some records in clear text; one that has failed has an empty payload and no attributes."""

    payloads: Sequence[bytes]
    cells: Sequence[bytes] | None
    failures: dict[int, DecryptionError]
    """By the place of each record that does not open, why not."""


def is_encrypted(payload: bytes) -> bool:
    """Return whether a payload begins as an encrypted one does."""
    return payload.startswith(ENCRYPTED_MARKER, _line_bytes(payload))


def row_of(blob: bytes) -> tuple[Row, int]:
    """Return the record of a blob that is no pack, and its delay in milliseconds."""
    found, payload = unwrap(blob)
    own = found or MessageEnvelope()
    cell = encode_fields(own.attributes, own.id, own.key, own.deleted) if found else b""
    return (payload, cell), own.delay_ms


class RecordEncryptor:
    """Encrypts the records of one sender for one topic key; only one thread may use it.

    Args:
        public_key: The topic key.
        topic: The topic's id.
        sender: The address of the signing key.
    """

    def __init__(self, public_key: bytes, topic: bytes, sender: bytes) -> None:
        self.public_key = public_key
        self._context = topic + sender
        self._unused = self._keys()

    def _keys(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield for ever how a payload begins, and its data key."""
        while True:
            secret = AESGCM.generate_key(8 * KEY_BYTES)  # never from a generator that a test seeds
            wrapped = hpke_encrypt(self.public_key, _TAG + self._context, secret)
            start = ENCRYPTED_MARKER + key_id(self.public_key) + wrapped
            for numbers in batched(range(_NUMBERS), _KEYS_AT_ONCE, strict=True):
                starts = [start + number.to_bytes(2) for number in numbers]
                yield from zip(starts, _data_keys(secret, numbers[0]), strict=True)

    def encrypt(self, records: Columns, line: bytes = b"") -> Columns:
        """Return well-formed records in their encrypted form, each behind a request's ``line``."""
        payloads, cells = records
        heads: Iterable[bytes] = repeat(_NO_ATTRIBUTES)
        if cells and _may_have_attributes(cells):
            parts = list(map(_split_cell, cells))
            heads = [_ZEROS + len(tail).to_bytes(2) + tail for _, tail in parts]
            cells = [visible for visible, _ in parts]
        bound = _bound(self._context, line)
        rows = zip(payloads, heads, cells or repeat(b""), self._unused, strict=False)
        encrypted = [
            line + start + AESGCM(key).encrypt(NONCE, head + payload, bound + cell)
            for payload, head, cell, (start, key) in rows
        ]
        return encrypted, cells if cells and any(cells) else None

    def encrypt_blob(self, blob: bytes) -> bytes:
        """Return a message that is no pack in its encrypted form."""
        line = blob[: _line_bytes(blob)]
        (payload, cell), delay_ms = ((blob[len(line) :], b""), 0) if line else row_of(blob)
        payloads, cells = self.encrypt(([payload], [cell]), line)
        return plain_blob((payloads[0], cells[0] if cells else b""), delay_ms)


class RecordDecryptor:
    """Decrypts the records of one topic with the secrets of one reader, in any thread."""

    def __init__(self, topic_secrets: TopicSecrets) -> None:
        self.secrets = topic_secrets
        self._senders_secrets: dict[bytes, bytes] = {}
        self._blocks: dict[bytes, Sequence[bytes]] = {}
        """Both by the sender's address and the start of a payload."""

    def decrypt(
        self, sender: bytes, records: Columns, indexes: Iterable[int] | None = None
    ) -> Decrypted:
        """Return the records of a verified message; with ``indexes``, the others stay empty."""
        payloads, cells = records
        visible, damaged = _visible_cells(cells or [b""] * len(payloads))
        context = self.secrets.topic + sender
        usual = _bound(context, b"")
        clear = [b""] * len(payloads)
        tails: dict[int, bytes] = {}
        failures: dict[int, DecryptionError] = {}
        start = b""
        keys: Sequence[bytes] = ()
        for index in range(len(payloads)) if indexes is None else indexes:
            payload, line, bound = payloads[index], b"", usual
            try:
                if not (keys and payload.startswith(start)):
                    line = payload[: _line_bytes(payload)]
                    payload, bound = payload[len(line) :], _bound(context, line)
                    keys, start = self._block(sender, payload), payload[: _BODY_AT - 1]
                key = keys[payload[_BODY_AT - 1]]
                text = AESGCM(key).decrypt(NONCE, payload[_BODY_AT:], bound + visible[index])
                if text.startswith(_NO_ATTRIBUTES):
                    clear[index] = line + text[_ATTRIBUTES_AT:]
                else:
                    tails[index], text = _parts_of(text)
                    clear[index] = line + text
            except InvalidTag, IndexError:
                failures[index] = self.secrets.refusal(named_key(payload))
        joined = _joined_cells(visible, tails, damaged)
        for index in damaged:
            failures.setdefault(index, DecryptionError.of("damaged"))
            clear[index] = b""
        return Decrypted(clear, joined if cells or tails else None, failures)

    def data_key(self, sender: bytes, payload: bytes) -> bytes:
        """Return the key that opens one payload and no other; raises `DecryptionError`."""
        payload = payload[_line_bytes(payload) :]
        try:
            return self._block(sender, payload)[payload[_BODY_AT - 1]]
        except InvalidTag, IndexError:
            raise self.secrets.refusal(named_key(payload)) from None

    def _block(self, sender: bytes, payload: bytes) -> Sequence[bytes]:
        """Return the data keys among which that of a payload is; raises `InvalidTag`."""
        name = sender + payload[: _BODY_AT - 1]
        if (keys := self._blocks.get(name)) is None:
            keys = _data_keys(self._secret(sender, payload), payload[_NUMBER_AT] * _KEYS_AT_ONCE)
            _remember(self._blocks, name, keys)
        return keys

    def _secret(self, sender: bytes, payload: bytes) -> bytes:
        name = sender + payload[:_NUMBER_AT]
        if (secret := self._senders_secrets.get(name)) is None:
            own = self.secrets.by_id.get(named_key(payload) or b"")
            info = _TAG + self.secrets.topic + sender
            secret = own and hpke_decrypt(own, info, payload[_ID_END:_NUMBER_AT])
            if not secret:
                raise InvalidTag
            _remember(self._senders_secrets, name, secret)
        return secret


def disclosed(data_key: bytes, topic: bytes, sender: bytes, row: Row) -> Row:
    """Return a signed record in clear text, given its data key alone; raises `DecryptionError`."""
    payload, cell = row
    line = payload[: _line_bytes(payload)]
    visible, damaged = _visible_cells([cell])
    bound = _bound(topic + sender, line) + visible[0]
    try:
        if not is_encrypted(payload) or len(data_key) != KEY_BYTES:
            raise InvalidTag  # noqa: TRY301  as the cipher reports it
        text = AESGCM(data_key).decrypt(NONCE, payload[len(line) + _BODY_AT :], bound)
        tail, text = _parts_of(text)
    except InvalidTag:
        raise DecryptionError.of("damaged") from None
    cells = _joined_cells(visible, {0: tail} if tail else {}, damaged)
    if damaged:
        raise DecryptionError.of("damaged")
    return line + text, cells[0]


def _line_bytes(payload: bytes) -> int:
    """Return the length of a request's first line, which stays readable for its group."""
    line = payload.startswith(_REQUEST) and REQUEST_LINE.match(payload)
    return line.end() if line else 0


def _bound(context: bytes, line: bytes) -> bytes:
    """Return the associated data of a body, up to its cell."""
    return context + len(line).to_bytes() + line


def named_key(payload: bytes) -> bytes | None:
    """Return the id of the topic key that a payload names; None if it is not encrypted."""
    payload = payload[_line_bytes(payload) :]
    is_whole = payload.startswith(ENCRYPTED_MARKER) and len(payload) >= OVERHEAD_BYTES
    return payload[len(ENCRYPTED_MARKER) : _ID_END] if is_whole else None


def _data_keys(secret: bytes, first: int) -> Sequence[bytes]:
    counter = (first * KEY_BYTES // 16).to_bytes(16)
    cipher = Cipher(algorithms.AES256(secret), modes.CTR(counter)).encryptor()
    stream = cipher.update(bytes(_KEYS_AT_ONCE * KEY_BYTES))
    return [stream[at : at + KEY_BYTES] for at in range(0, len(stream), KEY_BYTES)]


def _remember[Value](table: dict[bytes, Value], name: bytes, value: Value) -> None:
    if len(table) >= _CACHED_MAX:
        table.clear()  # one step, for any thread
    table[name] = value


def _parts_of(text: bytes) -> tuple[bytes, bytes]:
    """Return the attributes and the payload of a decrypted body; raises `InvalidTag`."""
    end = _ATTRIBUTES_AT + int.from_bytes(text[len(_ZEROS) : _ATTRIBUTES_AT])
    if not text.startswith(_ZEROS) or end > len(text):
        raise InvalidTag
    return text[_ATTRIBUTES_AT:end], text[end:]


def _may_have_attributes(cells: Sequence[bytes]) -> bool:
    """Return False if each cell is empty, or has just a kind, an id and a record key."""
    filled = list(filter(None, cells))
    if not filled:
        return False
    return is_old_cell(min(filled)) or max(map(bytes.count, filled, repeat(0))) > 1


def _split_cell(cell: bytes) -> tuple[bytes, bytes]:
    """Return a cell without its attributes, and those."""
    if cell and is_old_cell(cell):
        cell = encode_fields(*decode_fields(cell))
    if (end := cell.find(0, cell.find(0) + 1)) < 0:
        return cell, b""
    return b"" if cell[:end] == _EMPTY_CELL else cell[:end], cell[end:]


def _visible_cells(cells: Sequence[bytes]) -> tuple[Sequence[bytes], list[int]]:
    """Return received cells without attributes, and the places of those that had some."""
    if not _may_have_attributes(cells):
        return cells, []
    parts = list(map(_split_cell, cells))
    return [cell for cell, _ in parts], [index for index, (_, tail) in enumerate(parts) if tail]


def _joined_cells(
    visible: Sequence[bytes], tails: dict[int, bytes], damaged: list[int]
) -> Sequence[bytes]:
    """Return the cells with the decrypted attributes; add the malformed ones to ``damaged``."""
    if not tails:
        return visible
    joined = list(visible)
    for index, tail in tails.items():
        joined[index] = (visible[index] or _EMPTY_CELL) + tail
    # Without its first zero byte, a tail would lengthen the record key that the relays have seen.
    damaged += [index for index, tail in tails.items() if tail[0]]
    if decode_columns(joined) is None:
        damaged += [index for index in tails if not decode_fields(joined[index]).attributes]
    for index in damaged:
        joined[index] = visible[index]
    return joined
