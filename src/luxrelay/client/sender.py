"""Turns the arguments of a client into its key and its `SenderContext`."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from pathlib import Path

from luxrelay.base.os import fs
from luxrelay.bus import FeePayer, SigningKey
from luxrelay.bus.prepaid import PrepaidPayer
from luxrelay.client.config import PublisherConfig
from luxrelay.client.core.lanes.backlog import PublishBacklog
from luxrelay.client.core.lanes.encryption import EncryptedTopics
from luxrelay.client.core.lanes.sender import REPLICAS_WAIT_S, SenderContext
from luxrelay.client.state.recorder import Recorder
from luxrelay.client.wire.replicas import checked_request
from luxrelay.errors import KeyFileError
from luxrelay.keyfile import create_key_file, read_key_file


def sender_key(key: SigningKey | Path | str | None) -> SigningKey:
    """Return a key as it is, that of a file which is made when missing, or a new one for None.

    Raises:
        KeyFileError: the file cannot be read or made, or needs a passphrase.

    """
    if not isinstance(key, Path | str):
        return key or SigningKey.generate()
    path = Path(key)
    if not fs.exists(path):
        try:
            create_key_file(path, SigningKey.generate())
        except KeyFileError:
            if not fs.exists(path):  # else another process was faster
                raise
    return read_key_file(path)


def make_sender(
    key: SigningKey | Path | str | None,
    config: PublisherConfig | None = None,
    *,
    recorder: Callable[[PublishBacklog], Recorder] = Recorder,
    fee: PrepaidPayer | FeePayer | None = None,
    replicas: int | None = None,
    trusted_relays: Sequence[str] = (),
    kzg: bool = False,
    packs_unasked: bool = False,
    encrypted: Iterable[str | bytes] = (),
) -> SenderContext:
    """Return the sender that the arguments of a client describe."""
    config = config or PublisherConfig()
    if config.remember is None:
        config = replace(config, remember=isinstance(key, Path | str))
    wanted = checked_request(replicas, trusted_relays, REPLICAS_WAIT_S)
    return SenderContext(
        key=sender_key(key),
        key_is_new=key is None,
        config=config,
        recorder=recorder,
        fee=fee,
        replicas=replicas,
        trusted_relays=wanted.relays if wanted else (),
        kzg=kzg,
        packs_unasked=packs_unasked,
        encrypted=EncryptedTopics(encrypted),
    )
