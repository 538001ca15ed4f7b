"""Builds a relay's lists of revoked users and tokens, with their exchange."""

from __future__ import annotations

import trio

from luxrelay._relay.cluster.revocations import REVOCATIONS, REVOKED_TOKENS, RevocationStreams
from luxrelay._relay.core.access.revocations import Revocations
from luxrelay._relay.core.access.revoked_tokens import RevokedTokens
from luxrelay._relay.core.access.tokens import TokenFile
from luxrelay.node._parts.foundation import BaseParts
from luxrelay.store.durability import copies


class RevocationParts:
    """Reads both lists, which raises `TokenFileError`."""

    def __init__(self, base: BaseParts) -> None:
        config, host = base.config, base.host
        peers = base.membership.cluster - {host.peer_id}
        token_file = TokenFile(config.tokens_dir, config.gateway.tokens_max)
        self.users = Revocations(config.data_dir, has_peers=bool(peers))
        self.tokens = RevokedTokens(config.data_dir, token_file, has_peers=bool(peers))
        self._streams: dict[str, RevocationStreams] = {}
        for each, protocol in (self.users, REVOCATIONS), (self.tokens, REVOKED_TOKENS):
            each.check()
            if config.peering.on_open_network and each.is_pending():
                each.heard_a_peer()  # an import marks the folder without knowing the network
            self._streams[each.subjects] = RevocationStreams(
                host, peers, each, protocol, is_first_start=base.is_first_start
            )
        is_restored = copies.is_copy(base.store._folder.path)  # noqa: SLF001  no user needs it
        if not (is_restored or self.tokens.is_pending()):
            # Every revocation that has succeeded is in its file, so a restart delays no operator.
            self.tokens.fetched.set()

    def listen(self) -> None:
        """See `RevocationStreams.listen`."""
        for each in self._streams.values():
            each.listen()

    async def run(self) -> None:
        """Exchange both lists until cancelled."""
        async with trio.open_nursery() as nursery:
            for each in self._streams.values():
                nursery.start_soon(each.run)

    def view(self) -> dict[str, dict[str, dict[str, str]]]:
        """Return what ``/status`` shows; any thread."""
        return {subjects: each.view() for subjects, each in self._streams.items()}
