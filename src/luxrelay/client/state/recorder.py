"""`Recorder`: the files of one lane: its signed messages, written ahead, and its last sequence.

Messages go to the application's state file or, if `Recorder.remember` says so, to a
`PublisherOutbox`. With neither, nothing is recorded. Without a record, a process that dies with its
relay signs other messages for the sequences that this relay may hold.

A recorded message is signed again if no relay has it and its timestamp has become too old. While a
listed relay does not answer, the message keeps its sequence number, and readers see a gap. An
``unanswered`` message that is not recorded can safely be published again if the relays' last
sequence number for its key is below the message's.
"""

import math
from collections.abc import Callable, Container, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

import anyio

from luxrelay.bus import NamespaceId
from luxrelay.client.core.activity import FairSemaphore
from luxrelay.client.core.lanes.backlog import PublishBacklog
from luxrelay.client.core.lanes.queued import QueuedMessage
from luxrelay.client.core.network import NetworkIdentity
from luxrelay.client.core.ports import Runtime
from luxrelay.client.state.outbox import PublisherOutbox
from luxrelay.client.state.saved_sequence import SavedSequence
from luxrelay.client.state.state_file import StateFile
from luxrelay.errors import ClientFileError

_LOOK_EVERY_S: Final = 1.0
"""Seconds between two searches for the records of processes that have ended."""
_RECORDS_MAX: Final = 64
"""Lanes that have a recorded batch under way at once; each takes a file descriptor."""


def recorders(
    runtime: Runtime, state_files: Mapping[NamespaceId, Path]
) -> Callable[[PublishBacklog], Recorder]:
    """Return what makes the recorders of one client, which has state files for some topics."""
    slots = FairSemaphore(runtime, _RECORDS_MAX)
    return lambda backlog: Recorder(backlog, state_files.get(backlog.signer.parent), slots)


class Recorder:
    """Saves one lane's signed messages before they are sent, so that a later run can resume.

    Args:
        backlog: The lane's messages.
        state: The application's state file.
        slots: Limits how many lanes of a client have a record in an outbox, and so a descriptor.
    """

    def __init__(
        self,
        backlog: PublishBacklog,
        state: Path | str | None = None,
        slots: FairSemaphore | None = None,
    ) -> None:
        self._slots, self._has_slot = slots, False
        self._stack: ExitStack | None = None
        self._saved_sequence: SavedSequence | None = None
        self._backlog = backlog
        self._file = StateFile(state, "publisher state", backlog.signer.namespace_id)
        self._network = NetworkIdentity()
        self.outbox: PublisherOutbox | None = None
        self.has_files = state is not None
        """False while there is neither a record nor a saved sequence to update for a batch."""
        self._restored = False
        """An earlier run has left a record."""
        self._saved: object = None
        """The `_version` of the last record."""
        self._looked_at = -math.inf
        self._lock: anyio.Lock | None = None

    @property
    def has_state_file(self) -> bool:
        """Whether the application has named a state file; it stays locked until `close`."""
        return self._file.path is not None

    def open(self, network: NetworkIdentity) -> None:
        """Lock and read the state file, if there is one; raises `ClientFileError`."""
        self._network = network
        if self._file.path is not None:
            stack = ExitStack()
            stack.enter_context(self._file.held(self._restore))
            self._stack = stack

    async def remember(self, network: NetworkIdentity, *, record: bool) -> None:
        """Keep the last sequence in the user's state folder, and with ``record`` the messages."""
        lane, self._saved_sequence = self._backlog.signer.namespace_id, self.saved_sequence(network)
        self.has_files = True
        if record and self._file.path is None:
            self.outbox = PublisherOutbox(lane, network, keeps_lock=self._slots is None)
            await self.outbox.open()
            await self.take_over()

    def saved_sequence(self, network: NetworkIdentity) -> SavedSequence:
        """Return what `remembered` reads; it needs no `remember`."""
        return SavedSequence(self._backlog.signer.namespace_id, str(network))

    def knows_last_run(self) -> bool:
        """Return whether the files show how far the lane has got."""
        # A folder that cannot be written has not seen the last run.
        writable = self.outbox is not None and not self.outbox.has_failed
        return self._restored or bool(writable and self.remembered())

    def remembered(self) -> int:
        """Return the highest sequence that any process of this user has had acknowledged."""
        return 0 if self._saved_sequence is None else self._saved_sequence.read()

    async def admit(self) -> None:
        """Wait until a batch may be recorded; call it before signing, so that none grows old."""
        if self._slots is not None and self.outbox is not None and not self._has_slot:
            await self._slots.acquire()
            self._has_slot = True

    async def take_over(self) -> None:
        """Add the messages of ended processes with this key; call it between two batches."""
        if self.outbox is not None and anyio.current_time() >= self._looked_at + _LOOK_EVERY_S:
            self._looked_at = anyio.current_time()
            async with self._turn():
                if await self.outbox.take_over(self._backlog.restore):
                    self._restored, self._saved = True, None

    def _turn(self) -> anyio.Lock:
        """Return the lock of the files: a withdrawal is recorded beside the task that sends."""
        self._lock = self._lock or anyio.Lock(fast_acquire=True)  # most lanes never need one
        return self._lock

    def look_soon(self) -> None:
        """Have the next `take_over` look, however recent the last was."""
        self._looked_at = -math.inf

    @property
    def is_outdated(self) -> bool:
        """Whether `record` has anything to write."""
        return self._version() != self._saved

    async def record(self) -> None:
        """Write ahead what is signed, if it has changed."""
        if self.outbox is not None or self._file.path is not None:
            async with self._turn():
                await self._write()

    async def _write(self) -> None:
        if (version := self._version()) == self._saved:
            return
        backlog = self._backlog
        if self.outbox is None:
            await self._file.write(self._file.encode(backlog.state() | self._network.to_json()))
        else:
            # Not the signer's next: the sequences of messages that were given back are free again.
            following = {"nextSeq": backlog.spent + 1}
            await self.outbox.save(backlog.state() | following if backlog.recorded() else None)
        self._saved = version

    def settled(self, spent_seq: int) -> None:
        """Note the highest sequence that an answer has used up, or 0.

        A record whose messages are all stored is dropped before their callers can end the process:
        a run that found it after they had expired would report them as unknown.
        """
        if spent_seq and self._saved_sequence is not None:
            self._saved_sequence.note(spent_seq)
        if self.outbox is not None and spent_seq and not self._backlog.recorded():
            self.outbox.clear()
        if self._slots is not None and self._has_slot and not self._backlog.signed:
            self._has_slot = False
            self._slots.release()

    def abandoned(self, in_flight: Container[QueuedMessage]) -> list[QueuedMessage]:
        """Return the messages that no later run is to send, if the publisher closes now."""
        kept = self._kept(in_flight)
        return [each for each in self._backlog.unfinished() if each not in kept]

    def keeps_in_outbox(self, in_flight: Container[QueuedMessage]) -> bool:
        """Return whether the outbox has messages for the next run, if the publisher closes now."""
        return bool(self.outbox and not self.outbox.has_failed and self._kept(in_flight))

    def _kept(self, in_flight: Container[QueuedMessage]) -> set[QueuedMessage]:
        kept = {each for each in self._backlog.recorded() if not each.outcome}
        if self.outbox is not None:  # the application publishes again what counts as queued
            kept = {each for each in kept if each.in_doubt or each in in_flight or not each.number}
        elif self._file.path is None:
            kept = set()
        return kept

    async def close(self) -> None:
        """Write the last record, and leave it to the next publisher."""
        try:
            if self._stack is not None or self.outbox is not None:  # else the file is another's
                with suppress(ClientFileError):  # the one before has the same, and a little more
                    await self.record()
        finally:
            if self.outbox is not None:
                self.outbox.close()
            if self._stack is not None:
                self._stack.close()

    def _restore(self, state: Any) -> None:
        if not self._network.differs(NetworkIdentity(id=NetworkIdentity.of(state).id)):
            self._backlog.restore(state)
            self._restored = True
        elif state["signed"] or state.get("unsigned"):
            raise OSError(0, "it has messages for another network")

    def _version(self) -> object:
        """Return a value that changes with what is to be recorded; None if nothing ever is."""
        if self.outbox is None and self._file.path is None:
            return None
        messages = [(each, each.header, each.outcome) for each in self._backlog.recorded()]
        return self._backlog.signer.next_seq, messages
