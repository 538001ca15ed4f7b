"""Publish the lines that a file has gained since the last run: ``python ship_log.py app.log``.

The position is saved only after the relay has stored the lines before it, so a run that is killed
repeats one batch and loses no line. After a rotation, by renaming or by copying and truncating, it
first finishes the rotated files, such as ``app.log.1``. It warns if they are gone or compressed.

A line that is too long for one message is split. Each part but the last has ``continued=true``.
"""

import hashlib
import os
import re
import sys
from pathlib import Path
from typing import BinaryIO

from luxrelay import Client, PublishError

TOPIC, BATCH_BYTES, SHORT_BYTES = "/logs/1/app", 1024 * 1024, 4096
log, saved = Path(sys.argv[1]), Path(f"{sys.argv[1]}.offset")


def mark_of(file: BinaryIO, offset: int) -> str:
    """Identify a position by the bytes before it; inode and size survive a truncation in place."""
    size = min(offset, SHORT_BYTES)
    first, last = (os.pread(file.fileno(), size, at) for at in (0, offset - size))
    return hashlib.sha256(first + last).hexdigest()


def unfinished() -> tuple[list[Path], int]:
    """Return the files that have new lines, the oldest first, and the offset in the first."""
    if not saved.exists():
        return [log], 0
    mark, offset = saved.read_text().split()
    rotated = re.compile(re.escape(log.name) + r"[-._\d]+")
    files = [each for each in log.parent.iterdir() if rotated.fullmatch(each.name)]
    # Of those with the same time, app.log.2 is older than app.log.1.
    files = [*sorted(sorted(files, reverse=True), key=os.path.getmtime), log]
    for index, path in reversed(list(enumerate(files))):
        with path.open("rb") as file:
            # Earlier versions of this program saved the inode.
            known = mark_of(file, int(offset)), str(path.stat().st_ino)
            if mark in known and int(offset) <= path.stat().st_size:
                return files[index:], int(offset)
    print(f"{log} was replaced, and its last lines may be missing", file=sys.stderr)
    return [x for x in files if x == log or x.stat().st_mtime > saved.stat().st_mtime], 0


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


def ship(client: Client, file: BinaryIO, offset: int, *, growing: bool) -> None:
    """Publish a file from an offset on."""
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
        draft = saved.with_suffix(".new")
        draft.write_text(f"{mark} {offset}")
        draft.replace(saved)


paths, start = unfinished()
with Client(key="shipper.pem", pack=True) as shipper:
    for each in paths:
        with each.open("rb") as opened:
            ship(shipper, opened, start, growing=each == log)
        start = 0
