"""`StateFile`: a versioned file that one process at a time keeps for one namespace."""

import json
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

import anyio

from luxrelay.base.os import fs
from luxrelay.base.os.files import locked, read_bounded, write_whole
from luxrelay.base.os.formats import check_version
from luxrelay.base.parsing.text import parse_json
from luxrelay.bus import NamespaceId
from luxrelay.client.connection import file_errors
from luxrelay.client.io.runtime import in_worker
from luxrelay.errors import ClientFileError

STATE_BYTES_MAX: Final = 160 * 1024 * 1024


async def in_thread(call: Callable[[], object]) -> None:
    """Wait for the disk beside the event loop, also in a task that is cancelled."""
    with anyio.CancelScope(shield=True):
        try:
            await in_worker(call)
        except RuntimeError:  # the interpreter is ending and starts no thread
            call()


class StateFile:
    """A locked, versioned file; without a path it does nothing. Raises `ClientFileError`."""

    def __init__(
        self, path: Path | str | None, what: str, owner: NamespaceId, *, version: int = 1
    ) -> None:
        self.path = None if path is None else Path(path)
        self._what = what
        self._owner = owner.hex()
        self._version = version

    def errors(self) -> AbstractContextManager[None]:
        """Turn what the block raises into an error that names this file."""
        assert self.path is not None
        return file_errors(self.path, self._what)

    @contextmanager
    def locked(
        self, load: Callable[[bytes], None], bytes_max: int = STATE_BYTES_MAX
    ) -> Iterator[None]:
        """Lock the file, and give its bytes to ``load`` if it exists."""
        with ExitStack() as stack:
            if (path := self.path) is not None:
                with self.errors():
                    stack.enter_context(locked(path.with_name(f"{path.name}.lock"), wait_s=0))
                    if fs.exists(path):
                        load(read_bounded(path, bytes_max))
            yield

    def held(self, restore: Callable[[Any], None]) -> AbstractContextManager[None]:
        """Lock a file that is one JSON object, and give that to ``restore`` if it exists."""
        return self.locked(lambda data: restore(self.check(parse_json(data))))

    def check(self, state: Any) -> Any:
        """Return a state that was read, unless it is of a newer version or another namespace."""
        self.check_version(state)
        if state["namespace"] != self._owner:
            raise OSError(0, "it belongs to another topic or signing key")
        return state

    def check_version(self, state: Any) -> None:
        """Refuse a state of a newer version."""
        check_version(
            state.get("version", 1),  # the first files had no number
            supported=self._version,
            name=f"the file of {self._what}",
            where=self.path,
            error=ClientFileError,
        )

    def encode(self, content: dict[str, Any]) -> bytes:
        """Return a state as one line of JSON, with its version and namespace."""
        return json.dumps({"version": self._version, "namespace": self._owner, **content}).encode()

    async def write(self, data: bytes) -> None:
        """Replace the file, durably."""
        if (path := self.path) is not None:
            with self.errors():
                await in_thread(lambda: write_whole(path, data))
