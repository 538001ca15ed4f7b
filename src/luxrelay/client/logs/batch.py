"""`SpoolBatch`: the records that are under way, written ahead as they were signed.

The file has the lane's messages, as a publisher's state file does, and also the positions at which
their records end. Whoever has the turn next sends the same bytes again, which a relay stores once,
and then marks those positions. The client's outbox cannot do this: the messages and the positions
have to be saved in one step.
"""

import json
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from luxrelay.base.os.files import DISK, move_whole, read_bounded
from luxrelay.base.parsing.text import parse_json
from luxrelay.bus.records.fields import Row
from luxrelay.bus.records.pack import rows_of
from luxrelay.client.core.lanes.backlog import PublishBacklog
from luxrelay.client.core.lanes.saved import decode_state, encode_state
from luxrelay.client.core.network import NetworkIdentity
from luxrelay.client.logs.lane_lock import LaneLock
from luxrelay.client.logs.location import spools_folder
from luxrelay.client.logs.records import as_repeated
from luxrelay.client.logs.reports import report
from luxrelay.client.logs.segment import SEGMENT_NAME, SegmentPosition, SpoolSegment, encode_frame
from luxrelay.client.logs.spool import LogSpool, Positions, write_private
from luxrelay.client.state.outbox import PublisherOutbox
from luxrelay.client.state.recorder import Recorder
from luxrelay.client.state.saved_sequence import SavedSequence
from luxrelay.client.state.state_file import STATE_BYTES_MAX

_FILE: Final = "batch.json"
_DRAFT: Final = "batch.new"
_MEMORY_SLOT: Final = 9999
"""The slot for records from memory. No writer takes it; only the process with the turn does."""


def saved_end(segment: SpoolSegment) -> int:
    """Return the offset up to which the spool's batch has a segment's records; 0 for none."""
    try:
        state = parse_json(read_bounded(segment.folder / _FILE, STATE_BYTES_MAX))
        return int(state["ends"][segment.name][0])
    except FileNotFoundError, ValueError, LookupError, TypeError:
        return 0


@dataclass(slots=True, eq=False)
class SpoolBatch:
    """Records from segments, which end at ``ends``, or from the writer's memory."""

    folder: Path
    ends: Positions = field(default_factory=dict)
    memory_size: int = 0
    state: dict[str, Any] | None = None
    """The lane's messages; None until they are first saved."""
    is_private: bool = False
    """The batch could not be saved, so this process keeps the turn: another would resend it."""

    @classmethod
    def left_in(cls, folder: Path) -> SpoolBatch | None:
        """Return the batch of an earlier turn, if there is one; raises OSError."""
        try:
            state = parse_json(read_bounded(folder / _FILE, STATE_BYTES_MAX))
            decode_state(state, 1)
            ends = {
                name: SegmentPosition(*map(int, end))
                for name, end in state["ends"].items()
                if SEGMENT_NAME.fullmatch(name)
            }
        except FileNotFoundError:
            return None
        except ValueError, KeyError, TypeError, AttributeError:
            report(f"{folder / _FILE} is damaged: its log records may be stored twice")
            (folder / _FILE).unlink()
            return None
        return cls(folder, ends, state=state)

    def save(self, state: dict[str, Any], *, durably: bool) -> None:
        """Write the batch to its file. If the disk is full it is sent anyway, which frees space."""
        if state == self.state and not self.is_private:
            return
        self.state, self.is_private = state, True
        if self.ends:
            with suppress(OSError):
                data = json.dumps(state | {"ends": self.ends}).encode()
                write_private(self.folder / _DRAFT, data)
                (move_whole if durably else DISK.rename)(self.folder / _DRAFT, self.folder / _FILE)
                self.is_private = False

    def rows(self) -> tuple[list[Row], list[Row]]:
        """Return the records that were signed, which a relay may have, and the unsigned ones."""
        signed, unsigned = (
            [row for each in messages for row in rows_of(each.clear_payload) or ()]
            for messages in decode_state(self.state, 1)[1:]
        )
        return signed, unsigned

    def rows_to_sign_again(self) -> list[Row]:
        """Return all records, with those that a relay may have marked as repeated."""
        signed, unsigned = self.rows()
        return [*map(as_repeated, signed), *unsigned]

    def move_to(self, spool: LogSpool) -> None:
        """Give records from memory a segment, so that any process can go on; raises OSError."""
        assert self.state is not None
        last = max(spool.slots().get(_MEMORY_SLOT, ()), default=None)
        # The frames are sent only if the batch's own file is lost, and then with new sequences.
        frames = b"".join(map(encode_frame, self.rows_to_sign_again()))
        with closing(spool.create_segment(_MEMORY_SLOT, last)) as file:
            try:
                file.append(frames)
            except OSError:
                file.segment.delete()
                raise
        self.ends = {file.segment.name: SegmentPosition(file.size)}
        self.save(self.state, durably=False)

    def delete(self) -> None:
        """Remove its files, once its positions are marked."""
        for name in (_FILE, _DRAFT) if self.ends else ():
            with suppress(OSError):
                (self.folder / name).unlink()


class BatchRecorder(Recorder):
    """Saves a lane's unsent messages in a `SpoolBatch`, in place of a state file or an outbox."""

    def __init__(
        self, backlog: PublishBacklog, *, durably: Callable[[], bool], key_file: str
    ) -> None:
        super().__init__(backlog)
        self._durably, self._is_open, self.has_files = durably, False, True
        self.batch: SpoolBatch | None = None
        self._key_file = key_file
        self._lane_lock: LaneLock | None = None

    def open(self, network: NetworkIdentity) -> None:
        """Continue a restored batch's sequence, unless it is of another lane or network."""
        self._network, self._is_open, backlog = network, True, self._backlog
        if self.batch is None or (state := self.batch.state) is None:
            return
        is_own = state.get("lane") == backlog.signer.namespace_id.hex()
        if is_own and not network.differs(NetworkIdentity.of(state)):
            following = (each.seq + 1 for each in backlog.signed)
            backlog.signer.next_seq = max([int(state["nextSeq"]), *following])
        else:
            backlog.unsign()
            backlog.signer.next_seq = 1

    async def remember(self, network: NetworkIdentity, *, record: bool) -> None:
        """Keep the last sequence, and take over a batch that is in the outbox and in no spool."""
        await super().remember(network, record=False)
        with closing(PublisherOutbox(self._backlog.signer.namespace_id, network)) as outbox:
            if record and outbox.has_records() and await outbox.take_over(self._backlog.restore):
                await self.record()
                if self.batch is not None and not self.batch.is_private:
                    await outbox.save(None)

    def saved_sequence(self, network: NetworkIdentity) -> SavedSequence:
        """Return the lane's last sequence, kept beside the spools so that it needs no home."""
        home, lane = spools_folder(self._key_file).parent, self._backlog.signer.namespace_id
        return SavedSequence(lane, str(network), home if home.is_absolute() else None)

    async def admit(self) -> None:
        """Wait until no other spool has a batch in this lane.

        Handlers that list different relays of one network have a spool each, but one sequence.
        """
        if self.batch is not None:
            if self._lane_lock is None:
                network = str(self._network).encode(errors="replace")
                lane = self._backlog.signer.namespace_id + network
                self._lane_lock = LaneLock(lane, self.batch.folder.parent, self._key_file)
            await self._lane_lock.acquire()

    def remembered(self) -> int:
        """Return the last sequence, which may be that of a spool in another state folder."""
        # Our own state folder's sequence comes from its `SavedSequence`, not from the lock file,
        # because only the saved sequence is reset when a lane begins again.
        lock, has_saved_seq = self._lane_lock, self._saved_sequence is not None
        return max(super().remembered(), lock.last_seq(with_own=not has_saved_seq) if lock else 0)

    def settled(self, spent_seq: int) -> None:
        """Record the last used sequence, also in the lane's lock for spools that share the key."""
        if spent_seq and self._lane_lock is not None:
            spent_seq = max(spent_seq, self.remembered())  # a restored batch may be older
            self._lane_lock.note(spent_seq)
        super().settled(spent_seq)

    def end_batch(self) -> None:
        """Let other spools sign in the lane."""
        lock, self._lane_lock, self.batch = self._lane_lock, None, None
        if lock is not None:
            lock.release()

    async def close(self) -> None:
        """Leave the batch to the next turn."""
        try:
            await self.record()
        finally:
            self.end_batch()

    def knows_last_run(self) -> bool:
        """Return whether a last sequence is known; all that was signed after it is in the batch."""
        return bool(self.remembered())

    async def record(self) -> None:
        """Save all messages that are not stored, also those that are yet to be signed."""
        batch, backlog = self.batch, self._backlog
        # Until a relay has answered, nothing is signed, and the segments still have the records.
        if batch is not None and (self._is_open or (batch.state is None and not batch.ends)):
            state = encode_state(backlog.spent + 1, backlog.unfinished())
            state |= self._network.to_json() | {"lane": backlog.signer.namespace_id.hex()}
            batch.save(state, durably=self._durably())
