"""Follows a topic from its position file, and records all that it is told."""

from pathlib import Path

import anyio

from luxrelay import Client, Last
from luxrelay.client import Beyond, Dropped, Gap, Withheld
from luxrelay.client.core.reader.machine import Reader
from luxrelay.client.core.reader.search import Fetched
from luxrelay.client.core.witnesses.watch import StreamWatch
from luxrelay.client.state import position_log

from .common import SETTINGS, described, relays, tell


def on_event(event):
    match event:
        case Gap(lane, first, last, reason):
            tell("gap", lane=lane.hex(), first=first, last=last, reason=reason)
        case Beyond(lane, held, anew=True):
            tell("rewound", lane=lane.hex(), to=held)
        case Dropped(lanes, late, blobs):
            tell("dropped", lanes=lanes, late=late, blobs=blobs)
        case Withheld(relay, witness, lane, first, last):
            tell("withheld", relay=relay, witness=witness, lane=lane.hex(), first=first, last=last)


def jump(reader, name, last, parent):
    lane = reader.table.get(name, parent)
    lane.seq = max(lane.seq, last)
    yield from ()
    return Fetched()


def take_out(defences):
    if "count" in defences:
        assert Reader._skipped
        Reader._skipped = jump
    if "witness" in defences:
        assert StreamWatch.run
        StreamWatch.run = lambda *_: anyio.sleep_forever()


def main():
    take_out(SETTINGS.get("without", ()))
    # A log keeps dropped lanes until it is compacted, which would take most of a run.
    position_log._LOG_BYTES_MIN = SETTINGS.get("log_bytes", position_log._LOG_BYTES_MIN)
    options = {"position": Path(SETTINGS["files"], "position"), "on_event": on_event}
    if SETTINGS.get("last"):
        options["start"] = Last(SETTINGS["last"])
    if SETTINGS.get("pattern"):
        reader = Client(relays()).subscribe(pattern=SETTINGS["pattern"], **options)
    else:
        reader = Client(relays()).subscribe(SETTINGS["topic"], **options)
    with reader:
        tell("opened")
        for message in reader:
            header = message.header
            place = {"lane": header.namespace_id.hex(), "seq": header.seq, "late": message.late}
            place |= {"id": header.content_id.hex(), "stamp": header.timestamp}
            tell("delivered", **described(message.payload), **place, index=message.index)


if __name__ == "__main__":
    main()
