"""The secrets and the request with which a job is posted, as Standard Webhooks 1.0 defines them."""

import hashlib
import hmac
import json
import sys
from base64 import b64decode, b64encode
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import quote

from luxrelay.base.os.system import exposes_secret
from luxrelay.base.parsing.textfile import read_text
from luxrelay.cli.process.output import printable
from luxrelay.client.subscriber import TopicMessage
from luxrelay.errors import InputError

NEW_SECRET: Final = 'make one with: echo "whsec_$(openssl rand -base64 32)" > FILE'  # noqa: S105
_SECRET_BYTES_MIN: Final = 24
_FILE_BYTES_MAX: Final = 4096


def read_secrets(path: Path) -> list[bytes]:
    """Return the secrets of a file, which has one on each line, or raise `InputError`."""
    try:
        lines = read_text(path, _FILE_BYTES_MAX).splitlines()
        is_exposed = exposes_secret(path.stat())
    except OSError as error:
        raise InputError(f"the secret cannot be read: {error.strerror}", where=str(path)) from error
    secrets = [_secret(x, f"{path}:{number}") for number, x in enumerate(lines, 1) if x.strip()]
    if not secrets:
        raise InputError("the file has no secret", where=str(path), hint=NEW_SECRET)
    if is_exposed:
        name = printable(str(path))
        print(f"luxrelay: warning: other users can open {name}; chmod 600 it", file=sys.stderr)
    return secrets


def _secret(line: str, where: str) -> bytes:
    text = line.strip().removeprefix("whsec_").rstrip("=")
    try:
        secret = b64decode(text + "=" * (-len(text) % 4), validate=True)
    except ValueError:
        secret = b""
    if len(secret) < _SECRET_BYTES_MIN:
        what = f"a secret is whsec_ and the base64 of at least {_SECRET_BYTES_MIN} bytes"
        raise InputError(what, where=where, hint=NEW_SECRET)
    return secret


class Webhook(NamedTuple):
    """What all requests of a worker have in common."""

    secrets: Sequence[bytes]
    content_type: str

    def body(self, job: TopicMessage) -> bytes:
        """Return the payload, or JSON's ``null`` for a deletion that is posted as JSON.

        An empty body is no JSON, so the standard's libraries would fail on each deletion.
        """
        media_type = self.content_type.partition(";")[0].strip().lower()
        return b"null" if job.deleted and media_type.endswith(("/json", "+json")) else job.payload

    def headers(self, job: TopicMessage, now_s: int) -> dict[str, str]:
        """Return the headers of one request, with a signature for each secret."""
        request_id = _request_id(job)
        signed = f"{request_id}.{now_s}.".encode() + self.body(job)
        signatures = [
            b64encode(hmac.digest(each, signed, "sha256")).decode() for each in self.secrets
        ]
        about_job = {
            "luxrelay-topic": job.topic,
            "luxrelay-key": job.key,
            "luxrelay-id": job.id,
            "luxrelay-sender": job.sender,
            "luxrelay-deleted": "true" if job.deleted else None,
            "luxrelay-late": "true" if job.late else None,
        }
        return {
            "Content-Type": self.content_type,
            "webhook-id": request_id,
            "webhook-timestamp": str(now_s),
            "webhook-signature": " ".join(f"v1,{each}" for each in signatures),
            # Percent-encoded, because a header carries no line break and loses spaces at its ends.
            **{name: quote(text) for name, text in about_job.items() if text},
        }


def _request_id(job: TopicMessage) -> str:
    """Return an id that is the same in each attempt, and for a record that was published twice.

    Receivers drop a request whose id they know. The sender is part of it, so that nobody can keep
    another sender's record from taking effect.
    """
    if job.id is None:
        identity: bytes = job.header.content_id
    else:
        identity = json.dumps([job.topic, job.sender, job.key, job.id]).encode()
    return f"msg_{hashlib.sha256(identity).hexdigest()[:32]}"
