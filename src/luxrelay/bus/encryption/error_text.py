"""A worker's error text at an encrypted topic, which only the topic's readers can read. No I/O.

Source: vectors/encryption/FORMAT.md.
"""

from base64 import b64decode, b64encode
from typing import Final

from luxrelay.bus.encryption.keyring import TopicSecrets
from luxrelay.bus.encryption.keys import (
    HPKE_BYTES,
    KEY_ID_BYTES,
    hpke_decrypt,
    hpke_encrypt,
    key_id,
)
from luxrelay.bus.model.groups import ERROR_CHARS_MAX

_TAG: Final = b"lux.error.v1"
ENCRYPTED_ERROR: Final = "encrypted:"
_TEXT_BYTES_MAX: Final = (
    (ERROR_CHARS_MAX - len(ENCRYPTED_ERROR)) // 4 * 3 - KEY_ID_BYTES - HPKE_BYTES
)
"""With more, the encrypted text would exceed what relays take."""


def encrypt_error(public_key: bytes, topic: bytes, job_id: bytes, text: str) -> str:
    """Return what a worker reports of a job in place of a text, which is cut to fit."""
    cut = text.encode(errors="replace")[:_TEXT_BYTES_MAX].decode(errors="ignore").encode()
    data = hpke_encrypt(public_key, _TAG + topic + job_id, cut)
    return ENCRYPTED_ERROR + b64encode(key_id(public_key) + data).decode()


def decrypt_error(secrets: TopicSecrets, job_id: bytes, reported: str) -> str | None:
    """Return a worker's own text; None if it does not open. Any other text is returned as it is."""
    if not reported.startswith(ENCRYPTED_ERROR):
        return reported
    try:
        data = b64decode(reported.removeprefix(ENCRYPTED_ERROR), validate=True)
    except ValueError:
        return None
    if (secret := secrets.by_id.get(data[:KEY_ID_BYTES])) is None:
        return None
    text = hpke_decrypt(secret, _TAG + secrets.topic + job_id, data[KEY_ID_BYTES:])
    return None if text is None else text.decode(errors="replace")
