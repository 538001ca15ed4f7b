"""Tries a channel command's key on the newest stored messages of its topic.

A command without saved state reads no history. Without this look, a user with the wrong key would
learn of it only when somebody else speaks.
"""

from contextlib import suppress
from typing import Final

import anyio

from luxrelay.bus import topic_namespace
from luxrelay.channel import Encryption
from luxrelay.channel.proof_frame import detach_proof
from luxrelay.channel.wire import SdsMessage
from luxrelay.client import AsyncRelayClient, calls
from luxrelay.errors import ChannelWireError, CipherError, LuxRelayError

PROBED_MAX: Final = 8
"""Stored messages that are tried."""
_WAIT_S: Final = 5.0


async def unreadable_history(client: AsyncRelayClient, topic: str, hook: Encryption | None) -> str:
    """Return a warning if stored messages cannot be read; empty if they can, or none come."""
    blobs: list[bytes] = []
    # The channel works without this advice.
    with anyio.move_on_after(_WAIT_S), suppress(LuxRelayError):
        call = calls.history(topic_namespace(topic), PROBED_MAX, "", client.checks)
        blobs = [each.blob for each in (await client.call(call)).messages if each.blob]
    failed = sum(not _is_readable(detach_proof(blob)[0], hook) for blob in blobs)
    if not failed:
        return ""
    how = "without a key" if hook is None else "with this key and channel name"
    return f"{failed} of the last {len(blobs)} messages on {topic} cannot be read {how}"


def _is_readable(payload: bytes, hook: Encryption | None) -> bool:
    try:
        SdsMessage.decode(payload if hook is None else hook.decrypt(payload))
    except ChannelWireError, CipherError:
        return False
    return True
