"""`Hardware`: the clock and the disk of one relay, which a fault can break while it runs."""

import subprocess
from pathlib import Path
from typing import Literal

from .relays import Relay
from .shared_clock import Clock

_DISK_STATES = {
    "healthy": b"-",
    "full": b"f",
    "fills": b"c",
    "syncs hang": b"s",
    "writes hang": b"w",
}


class Hardware:
    """Make it before the relay starts; it needs a C compiler. ``volume_bytes`` shrinks the disk."""

    def __init__(self, relay: Relay, volume_bytes: int = 0) -> None:
        self.clock, self._disk = Clock(relay.folder / "clock"), relay.folder / "disk"
        self._disk.write_bytes(_DISK_STATES["healthy"])
        library, source = relay.folder.parent / "disk.so", Path(__file__).with_name("disk.c")
        if not library.exists():
            command = ["cc", "-shared", "-fPIC", "-O1", "-o", str(library), str(source), "-ldl"]
            subprocess.run(command, check=True)
        relay.variables |= self.clock.variables | {
            "LD_PRELOAD": str(library),
            "HISTORY_DISK": str(self._disk),
            "HISTORY_DISK_BYTES": str(volume_bytes),
            "HISTORY_DISK_FOLDER": str(relay.data.resolve()),
        }

    def set_disk(
        self, state: Literal["healthy", "full", "fills", "syncs hang", "writes hang"]
    ) -> None:
        with self._disk.open("r+b") as file:  # in place, because the relay has mapped it
            file.write(_DISK_STATES[state])
