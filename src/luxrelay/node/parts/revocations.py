"""Builds a relay's lists of revoked users and tokens, with their exchange."""

import logging
from collections.abc import Iterator
from typing import Final

import trio

from luxrelay.node.changes.keeper import ChangeKeeper
from luxrelay.node.cluster.revocations import REVOCATIONS, REVOKED_TOKENS, RevocationStreams
from luxrelay.node.core.access.revocations import Pending, Revocations
from luxrelay.node.core.access.revoked_tokens import RevokedTokens
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.core.log import field_log
from luxrelay.node.parts.foundation import BaseParts
from luxrelay.node.store.durability import copies

log = field_log(logging.getLogger("luxrelay.node.gateway"))

_LOOK_S: Final = 0.1
_REMEDY: Final = "start the other relays; if they are lost, delete *.pending in node.data_dir"
_CLOSED: Final = "the store is restored, so its ports stay closed until a peer is heard"
_CLOSED_REMEDY: Final = (
    "start the other relays; if they are lost, stop this one, put a current erasures.jsonl into "
    "node.data_dir, and delete *.pending there"
)


class RevocationParts:
    """Reads both lists, which raises `TokenFileError`."""

    def __init__(self, base: BaseParts, changes: ChangeKeeper) -> None:
        config, host = base.config, base.host
        peers = base.membership.cluster - {host.peer_id}
        token_file = TokenFile(config.tokens_dir, config.gateway.tokens_max)
        self.users = Revocations(config.data_dir, has_peers=bool(peers))
        self.tokens = RevokedTokens(
            config.data_dir,
            token_file,
            has_peers=bool(peers),
            signed=lambda: changes.book.state.tokens,
        )
        self._streams: dict[str, RevocationStreams] = {}
        is_restored = copies.is_copy(base.store._folder.path)  # noqa: SLF001  no user needs it
        for each, protocol in (self.users, REVOCATIONS), (self.tokens, REVOKED_TOKENS):
            each.check()
            if peers and is_restored:
                each.await_a_peer(Pending.RESTORED)
            elif peers and base.is_first_start:
                each.await_a_peer(Pending.FIRST_START)
            if config.peering.on_open_network and each.is_pending():
                each.heard_a_peer()  # an import marks the folder without knowing the network
            self._streams[each.subjects] = RevocationStreams(
                host, peers, each, protocol, changes.heard
            )
        self._has_gateway = bool(config.gateway.listen)
        self._may_lack_orders = (
            bool(config.erase_keys) and self.tokens.pending() is Pending.RESTORED
        )
        self._keeps_ports_closed = False

    def listen(self) -> None:
        """See `RevocationStreams.listen`."""
        for each in self._streams.values():
            each.listen()

    async def run(self) -> None:
        """Exchange both lists until cancelled."""
        async with trio.open_nursery() as nursery:
            for each in self._streams.values():
                nursery.start_soon(each.run)

    async def wait_if_restored(self) -> None:
        """Return once a restored relay has met a peer that can tell what was erased since.

        No deadline ends this wait, because the relay would then serve erased messages. Health
        shows it, and says how the operator ends it.
        """
        while self._may_lack_orders and await trio.to_thread.run_sync(self.tokens.is_pending):
            if self._streams[self.tokens.subjects].is_stalled and not self._keeps_ports_closed:
                log(logging.WARNING, _CLOSED, remedy=_CLOSED_REMEDY)
                self._keeps_ports_closed = True
            await trio.sleep(_LOOK_S)
        self._keeps_ports_closed = False

    def problems(self) -> Iterator[Problem]:
        """Say why the ports are closed, or the gateway refuses tokens; any thread."""
        stalled = [subjects for subjects, each in self._streams.items() if each.is_stalled]
        if self._keeps_ports_closed:
            yield Problem("restored", _CLOSED, _CLOSED_REMEDY, failing=False)
        elif stalled and self._has_gateway:
            text = "the store is new or restored, and refuses tokens until a peer that has kept "
            text += f"its data says which {' and '.join(stalled)} are revoked"
            yield Problem("revocations", text, _REMEDY, failing=False)

    def view(self) -> dict[str, dict[str, dict[str, str]]]:
        """Return what ``/status`` shows; any thread."""
        return {subjects: each.view() for subjects, each in self._streams.items()}
