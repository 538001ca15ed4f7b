"""Publish the lines that a file has gained since the last run: ``python ship_log.py app.log``.

The offset is saved only after the relay has stored the lines before it, so a run that is killed
repeats up to `BATCH` lines and loses none. A file with a new inode, or one that has shrunk, is read
from its beginning; run this once more before you rotate it.
"""

import os
import sys
from itertools import islice, takewhile
from pathlib import Path

from luxrelay import Client

BATCH = 10_000
log, saved = Path(sys.argv[1]), Path(f"{sys.argv[1]}.offset")

with Client(key="shipper.pem", pack=True) as client, log.open("rb") as file:
    status = os.fstat(file.fileno())
    inode, offset = map(int, saved.read_text().split()) if saved.exists() else (0, 0)
    if inode != status.st_ino or offset > status.st_size:
        offset = 0
    file.seek(offset)
    # A last line without its end is still being written, and waits for the next run.
    whole = takewhile(lambda line: line.endswith(b"\n"), file)
    while lines := list(islice(whole, BATCH)):
        for line in lines:
            client.send("/logs/1/app", line.rstrip(b"\r\n"))
        client.flush()
        offset += sum(map(len, lines))
        draft = saved.with_suffix(".new")
        draft.write_text(f"{status.st_ino} {offset}")
        draft.replace(saved)
