"""`KeyDriver`: what a group that is ordered by key needs of its peers, its file and the clock.

A coordinator that is lost has run jobs of which no other relay knows, and nothing shows which. So
all that were sent by then count as possible repeats, and no delivery of one is a first attempt.
"""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import Final

import trio

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.model.groups import JoinRequest
from luxrelay.bus.records.dead_letter import DeadLetter
from luxrelay.errors import ClientRemoteError, GatewayError, StoreError
from luxrelay.node.core.groups.jobs.returning import RETURN_WAIT_S
from luxrelay.node.core.groups.keys.parks import ParkedKeys
from luxrelay.node.core.groups.peers.tips import Tips
from luxrelay.node.core.groups.ports import Peers
from luxrelay.node.core.groups.state import GroupMachine
from luxrelay.node.core.groups.storage.saved_group import SavedGroup
from luxrelay.node.core.groups.values import GroupKey, Park, ParkedKey
from luxrelay.node.core.parts import RelayParts
from luxrelay.node.core.subscriptions.gaps import CATCH_UP_WAIT_S

WAIT_S_MIN: Final = 1.0
"""The peers get as long as a missing message does, but no less than this."""
OVERDUE_MAX: Final = 16_384
SHOWN_MAX: Final = 8
"""Parked keys that a group's status names."""


class KeyDriver:
    """Connects a group that is ordered by record key to its peers, its file and the clock.

    It runs on the loop, unless a method says otherwise.

    Args:
        parts: The relay's parts.
        state: The group.
        saved: What it was loaded from.
        peers: The other relays.
        changed: Has the group saved, sent to the peers and stepped.
        step: Has the group stepped, without saving or sending it.
        warn: Logs a warning.
    """

    def __init__(
        self,
        parts: RelayParts,
        state: GroupMachine,
        saved: SavedGroup,
        peers: Peers,
        *,
        changed: Callable[[], None],
        step: Callable[[], None],
        warn: Callable[[str], None],
    ) -> None:
        self._parts = parts
        self._state = state
        self._key: GroupKey = saved.record.key
        self._peers = peers
        self._is_alone = not peers.connected()[1]
        self._changed = changed
        self._step = step
        self._warn = warn
        self._overdue: dict[NamespaceId, int] = {}
        """What the peers have named and has not come in time; these lanes are not waited for."""
        self._due = trio.Event()
        self._saved: tuple[ParkedKeys | None, int] = None, 0
        self.is_delivering = False
        self._has_ended = False
        state.parks.merge(saved.parks)
        state.mark_repeats(saved.repeats_ms)
        if saved.is_delivering:  # it was killed
            until_ms = saved.checked_ms + round(1000 * RETURN_WAIT_S)
            state.mark_repeats(min(until_ms, parts.clock_ms()))

    @property
    def parks(self) -> ParkedKeys:
        """The group's; a reset replaces them."""
        return self._state.parks

    def before_dispatch(self, *, delivers: bool) -> bool:
        """Learn whether this relay hands out the jobs; return whether that is to be saved."""
        state = self._state
        if self._is_alone:
            state.jobs.key_order.peers_asked_at = math.inf
        delivers = delivers and not self._has_ended
        if delivers == self.is_delivering:
            return False
        self.is_delivering = delivers
        if delivers:
            read = (lane.progress.checkpoint.newest_ms for lane in state.lanes.values())
            state.jobs.key_order.take_over(max(read, default=0))
            state.mark_repeats(self._peers.lost_until_ms(self._key))
        return True

    def after_dispatch(self) -> None:
        """Wake `run` if jobs wait for it."""
        if self.is_delivering and self._state.dispatcher.settings.by_key:
            self._due.set()

    def end(self) -> bool:
        """Record that the relay stops in good order; return whether that is to be saved."""
        self._has_ended = True
        self._state.mark_early_acks()
        return self.before_dispatch(delivers=False)

    async def run(self) -> None:
        """Ask the peers whenever a job waits for that, until cancelled."""
        while True:
            keys = self._state.jobs.key_order
            if not (self.is_delivering and keys.awaits_peers):
                await self._next_step()
                continue
            asked_at = trio.current_time()
            deadline = asked_at + max(self._parts.config.gap_wait_ms / 1000, WAIT_S_MIN)
            tips = await self._peers.tips(self._key, deadline)
            self._overdue = self._lacking(self._overdue)
            tips = {name: seq for name, seq in tips.items() if name not in self._overdue}
            tips = await self._wait_for(tips, deadline)
            if tips:
                self._overdue |= dict(islice(tips.items(), OVERDUE_MAX - len(self._overdue)))
                self._warn("a group goes on without messages that a peer has; they may come late")
            keys.peers_asked_at = asked_at
            self._step()
            await trio.lowlevel.checkpoint()

    async def _wait_for(self, tips: Mapping[NamespaceId, int], deadline: float) -> Tips:
        """Return what has not come by the deadline, or later while peers deliver older messages."""
        latest = deadline + CATCH_UP_WAIT_S
        while True:
            with trio.move_on_at(deadline):
                while self._lacking(tips):
                    await self._next_step()
            tips = self._lacking(tips)
            if not (tips and deadline < latest and self._parts.feed.awaited_peers().is_behind):
                return tips
            deadline += WAIT_S_MIN

    async def _next_step(self) -> None:
        self._due = trio.Event()
        await self._due.wait()

    def _lacking(self, tips: Mapping[NamespaceId, int]) -> dict[NamespaceId, int]:
        lanes = self._state.lanes
        return {x: seq for x, seq in tips.items() if x not in lanes or lanes[x].progress.last < seq}

    def require_same_hashes(self, request: JoinRequest) -> None:
        """Refuse a join after which the keys that are parked or on disk would be other keys."""
        settings = self._state.dispatcher.settings
        stays_by_key = settings.by_key and (request.by_key or request.ordered is None)
        if not stays_by_key or request.ids_per_sender in {None, settings.ids_per_sender}:
            return
        if self.parked() or any(lane.on_disk.rows for lane in self._state.lanes.values()):
            raise GatewayError(
                "it cannot change while jobs wait behind their record keys",
                where="join.idsPerSender",
                hint="retry or skip the group's dead letters, and let it finish its backlog first",
                code="gateway.conflict",
            )

    def hear(self, parks: Sequence[Park], repeats_ms: int) -> None:
        """Take what a peer has."""
        if self.parks.merge(parks) | self._state.mark_repeats(repeats_ms):
            self._changed()

    def release(
        self, letters: NamespaceId, ids: Collection[ContentId], *, is_skipped: bool
    ) -> bool:
        """Release the keys behind some dead letters; return whether there were any."""
        now_ms = self._parts.clock_ms()
        if is_news := self.parks.release(letters, ids, now_ms, is_skipped=is_skipped):
            self._changed()
        return is_news

    def skip(self, parks: Collection[Park]) -> None:
        """Release some parked keys without a retry."""
        for letters in {each.letters for each in parks}:
            self.release(letters, [each.letter_id for each in parks], is_skipped=True)

    def to_save(self, group: SavedGroup, *, whole: bool) -> SavedGroup:
        """Return a state with what is to be saved of the keys."""
        parks = self.parks
        saved, version = self._saved
        self._saved = parks, parks.version
        return replace(
            group,
            parks=parks.since(version if saved is parks and not whole else 0),
            repeats_ms=self._state.repeats_ms,
            is_delivering=self.is_delivering,
        )

    # Any thread may call these.

    def parked(self) -> list[Park]:
        """Return the parked keys, the oldest first; none unless the group is ordered by key."""
        return self.parks.parked() if self._state.dispatcher.settings.by_key else []

    def lost_ms(self) -> int:
        """Return the latest date that a job may have which the group has lost."""
        return max((each.newest_ms for each in self._state.losses.reported.copy()), default=0)

    def shown(self, parks: Sequence[Park]) -> list[ParkedKey]:
        """Return the first parks with the text of their keys; blocks."""
        return [ParkedKey(self._text(x), x.letter_id, x.parked_ms) for x in parks[:SHOWN_MAX]]

    def _text(self, park: Park) -> str | None:
        info = self._parts.info
        network = info["network"] if info.get("signing") == "bound" else ""
        with suppress(StoreError, ClientRemoteError):
            found, _ = self._parts.store.get_contents([park.letter_id], self._parts.clock_ms())
            if found and found[0].blob:
                return DeadLetter.decode(found[0].blob, network, unproven=True).key
        return None
