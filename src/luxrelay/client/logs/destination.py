"""`LogDestination`: the settings that decide which spool a handler uses, and their file."""

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from hashlib import sha3_256
from pathlib import Path
from typing import Final

from luxrelay.base.os import fs
from luxrelay.base.os.files import read_bounded
from luxrelay.base.os.formats import check_version
from luxrelay.base.os.system import open_file
from luxrelay.base.parsing.text import parse_json
from luxrelay.client.connection import file_errors
from luxrelay.client.exchange import Endpoint
from luxrelay.errors import ClientFileError

DESCRIPTION: Final = "spool.json"
COPY: Final = "spool.copy"
"""Written once and synced. The original is rewritten in place, so a power cut can empty it."""
_VERSION: Final = 1
_BYTES_MAX: Final = 64 * 1024


class NewerSpoolError(ClientFileError):
    """The spool has a newer format."""


def relay_places(urls: Sequence[str]) -> set[str]:
    """Return addresses in a form in which two spellings of one are equal."""
    return {each.place + each.prefix for each in (Endpoint.of(url, "") for url in urls)}


@dataclass(frozen=True, slots=True, kw_only=True)
class LogDestination:
    """What `luxrelay logs ship` has to know of a handler. It has no secret."""

    topic: str
    relays: Sequence[str]
    sender: str = ""
    """The address of the handler's key; empty if the spool has the key."""
    key_file: str = ""
    replicas: int = 1
    """1 also for a handler that leaves the number to the relays, as in existing spools."""
    one_disk: bool = False
    """The handler has asked for 1."""
    trusted_relays: Sequence[str] = ()
    withhold_topics: bool = False
    bound_network: str | None = None
    encrypted: bool = False
    owner: str = ""
    """The address of the topic's owner, if the handler has named one."""

    @property
    def folder_name(self) -> str:
        """Equal for the handlers that share a spool."""
        relays = sorted(relay_places(self.relays))
        identity: list[object] = [_VERSION, self.topic, relays, self.sender]
        # The process with the turn ships all records with its own settings. So a handler with
        # ``replicas=2`` must not share a spool with one that has ``replicas=1``.
        identity += [self.replicas, sorted(self.trusted_relays)]
        identity += [self.withhold_topics, self.bound_network]
        if self.encrypted:  # or its turn would ship the clear text of other handlers
            identity.append("encrypted")
        if self.one_disk:
            identity.append("one disk")
        if self.owner:  # or a handler that believes the relays would ship its records
            identity.append(self.owner)
        return sha3_256(json.dumps(identity).encode()).hexdigest()[:24]

    @classmethod
    def read(cls, folder: Path) -> LogDestination:
        """Return the destination of a spool; raises `ClientFileError`."""
        try:
            return cls._read(folder / DESCRIPTION)
        except NewerSpoolError:
            raise
        except ClientFileError:
            with suppress(ClientFileError):
                return cls._read(folder / COPY)
            raise

    @classmethod
    def _read(cls, path: Path) -> LogDestination:
        with file_errors(path, "a log spool"):
            found = parse_json(read_bounded(path, _BYTES_MAX))
            version, name = found["version"], "the log spool"
            check_version(version, supported=_VERSION, name=name, where=path, error=NewerSpoolError)
            found = {"encrypted": False, "one_disk": False, "owner": ""} | found
            return cls(**{name: found[name] for name in cls.__dataclass_fields__})

    def write(self, folder: Path) -> None:
        """Describe a spool, unless it has this description already; raises OSError."""
        data = json.dumps({"version": _VERSION, **asdict(self)}).encode()
        _overwrite(folder / DESCRIPTION, data)
        with suppress(OSError):
            if not fs.exists(copy := folder / COPY) or not copy.stat().st_size:
                _overwrite(copy, data)


def _overwrite(path: Path, data: bytes) -> None:
    with suppress(OSError):
        if read_bounded(path, _BYTES_MAX) == data:
            return
    # Not truncated first: on a full disk, the space might not come back.
    with os.fdopen(open_file(path, os.O_WRONLY | os.O_CREAT, follow_links=False), "wb") as file:
        file.write(data)
        file.truncate()
