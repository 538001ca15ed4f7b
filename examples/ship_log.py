"""Publish the lines that a file has gained since the last run: ``python ship_log.py app.log``.

The position is saved only after the relay has stored the lines before it, so a run that is killed
repeats one batch and loses no line. After a rotation, by renaming or by copying and truncating, it
first finishes the rotated files, such as ``app.log.1``. It warns if they are gone or compressed.
It also ships lines that are still appended to the last three of them.

A line that is too long for one message is split. Each part but the last has ``continued=true``.
"""

import hashlib
import os
import re
import sys
from pathlib import Path
from typing import BinaryIO

from luxrelay import Client, PublishError

TOPIC, BATCH_BYTES, SHORT_BYTES, FILES_KEPT = "/logs/1/app", 1024 * 1024, 4096, 4
log, saved = Path(sys.argv[1]), Path(f"{sys.argv[1]}.offset")


def mark_of(file: BinaryIO, offset: int) -> str:
    """Identify a position by the bytes before it; inode and size survive a truncation in place."""
    size = min(offset, SHORT_BYTES)
    first, last = (os.pread(file.fileno(), size, at) for at in (0, offset - size))
    return hashlib.sha256(first + last).hexdigest()


def find(files: list[Path], position: str) -> int | None:
    """Return the index of the newest file in which a saved position lies."""
    mark, offset = position.split()
    for index, path in reversed(list(enumerate(files))):
        with path.open("rb") as file:
            # Earlier versions of this program saved the inode.
            known = mark_of(file, int(offset)), str(path.stat().st_ino)
            if mark in known and int(offset) <= path.stat().st_size:
                return index
    return None


def unfinished() -> dict[Path, str]:
    """Return the files that may have new lines, the oldest first, each with its position."""
    current = [log] if log.exists() or not saved.exists() else []  # it may be about to be created
    if not saved.exists():
        return dict.fromkeys(current, "")
    *earlier, last = saved.read_text().splitlines()
    rotated = re.compile(re.escape(log.name) + r"[-._\d]+")
    files = [each for each in log.parent.iterdir() if rotated.fullmatch(each.name)]
    # Of those with the same time, app.log.2 is older than app.log.1.
    files = sorted(sorted(files, reverse=True), key=os.path.getmtime)
    # A process that has not reopened the log yet still appends to a rotated file.
    late = {files.pop(index): x for x in earlier if (index := find(files, x)) is not None}
    files += current
    if (index := find(files, last)) is not None:
        return late | dict.fromkeys(files[index:], "") | {files[index]: last}
    print(f"{log} was replaced, and its last lines may be missing", file=sys.stderr)
    new = [x for x in files if x == log or x.stat().st_mtime > saved.stat().st_mtime]
    return late | dict.fromkeys(new, "")


def send(client: Client, text: bytes, *, continued: bool) -> None:
    """Queue a short text; publish a long one, in halves if the relay refuses it."""
    attributes = {"continued": "true"} if continued else None
    if len(text) <= SHORT_BYTES:
        client.send(TOPIC, text, attributes=attributes)
        return
    try:
        client.publish(TOPIC, text, attributes=attributes)
    except PublishError as error:
        if not (error.withdrawn and error.verdict_code):
            raise
        send(client, text[: len(text) // 2], continued=True)
        send(client, text[len(text) // 2 :], continued=continued)


def ship(client: Client, file: BinaryIO, path: Path) -> None:
    """Publish a file from its position on."""
    offset, growing = int(positions[path].partition(" ")[2] or 0), path == log
    mark = mark_of(file, offset)
    while batch := os.pread(file.fileno(), BATCH_BYTES, offset):
        is_full, whole = len(batch) == BATCH_BYTES, batch[: batch.rfind(b"\n") + 1]
        if not whole and growing and not is_full:
            return  # a last line without its end is still being written
        batch = whole or batch
        following = mark_of(file, offset + len(batch))
        if mark_of(file, offset) != mark:
            sys.exit(f"{log} was truncated while it was read; run this again")
        for line in batch.removesuffix(b"\n").split(b"\n"):
            send(client, line.removesuffix(b"\r"), continued=is_full and not whole)
        client.flush()
        mark, offset = following, offset + len(batch)
        positions[path] = f"{mark} {offset}"
        draft = saved.with_suffix(".new")
        draft.write_text("\n".join([*filter(None, positions.values())][-FILES_KEPT:]))
        draft.replace(saved)


positions = unfinished()
with Client(key="shipper.pem", pack=True) as shipper:
    for each in positions:
        with each.open("rb") as opened:
            ship(shipper, opened, each)
