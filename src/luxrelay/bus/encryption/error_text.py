"""A worker's error text at an encrypted topic, which only the topic's readers can read. No I/O.

Source: docs/reference/encryption.md.
"""

from base64 import b64decode, b64encode
from typing import Final

from luxrelay.bus.encryption.keyring import TopicSecrets
from luxrelay.bus.encryption.keys import KEY_ID_BYTES, hpke_decrypt, hpke_encrypt, key_id
from luxrelay.bus.model.groups import ENCRYPTED_ERROR

_TAG: Final = b"lux.error.v1"


def encrypt_error(public_key: bytes, topic: bytes, text: str) -> str:
    """Return the text that a worker reports in place of its own."""
    data = hpke_encrypt(public_key, _TAG + topic, text.encode(errors="replace"))
    return ENCRYPTED_ERROR + b64encode(key_id(public_key) + data).decode()


def decrypt_error(secrets: TopicSecrets, reported: str) -> str | None:
    """Return a worker's own text; None if it does not open. Any other text is returned as it is."""
    if not reported.startswith(ENCRYPTED_ERROR):
        return reported
    try:
        data = b64decode(reported.removeprefix(ENCRYPTED_ERROR), validate=True)
    except ValueError:
        return None
    if (secret := secrets.by_id.get(data[:KEY_ID_BYTES])) is None:
        return None
    text = hpke_decrypt(secret, _TAG + secrets.topic, data[KEY_ID_BYTES:])
    return None if text is None else text.decode(errors="replace")
