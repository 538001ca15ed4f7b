"""Fills relay processes with messages and reads their monitoring pages."""

import json
import time
import urllib.error
import urllib.request

from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.node.folder import DataFolder
from luxrelay.node.store import IncomingMessage, RelayStore, RelayStoreConfig

PARENT = topic_namespace("/chat/1/room")


def now_ms():
    """Return the wall clock."""
    return time.time_ns() // 1_000_000


def messages(blobs, *, key=None, first=1, age_ms=5_000, parent=PARENT):
    """Return one sender's messages, as a store takes them."""
    signer = LaneSigner(key or SigningKey.generate(), parent, next_seq=first)
    at_ms = now_ms() - age_ms
    return [
        IncomingMessage(
            header=MsgHeader.decode(signer.sign(blob, at_ms).header),
            blob=blob,
            parent=parent,
            received_at=at_ms,
        )
        for blob in blobs
    ]


def fill(node, some):
    """Put messages into the store of a relay that is stopped."""
    fill_folder(node.folder / "data", some, node.sections["store"]["ttl_ms"])


def fill_folder(data, some, ttl_ms):
    """Put messages into the store of a data folder."""
    folder = DataFolder(data)
    folder.identity()
    config = RelayStoreConfig(cold_store_ttl_ms=ttl_ms)
    with RelayStore.open(folder.store, config, now_ms=now_ms()) as store:
        store.put_many(some, now_ms())


def whole(node, some):
    """Return how many of these messages a relay holds with their payloads."""
    with RelayStore.open_read_only(node.folder / "data" / "store", now_ms=now_ms()) as store:
        return sum(store.is_whole(each.header.content_id, now_ms()) for each in some)


def get(address, path):
    """Return the status and the JSON of a page."""
    try:
        with urllib.request.urlopen(f"http://{address}{path}", timeout=90) as answer:
            return answer.status, json.load(answer)
    except urllib.error.HTTPError as error:
        with error:
            return error.code, json.load(error)


def is_ready(at):
    """Return whether a relay passes its health check."""
    return get(at.http, "/healthz")[0] == 200


def problems(at):
    """Return the texts of a relay's problems, by check."""
    return {each["check"]: each["text"] for each in get(at.http, "/healthz")[1]["problems"]}


def largest(store):
    """Return a store's largest table file, which has its messages."""
    return max(store.glob("db/*.sst"), key=lambda each: each.stat().st_size)


def flip(path, at=None):
    """Flip a bit in place, by default in the middle of the file."""
    with path.open("r+b") as file:
        at = path.stat().st_size // 2 if at is None else at
        file.seek(at)
        byte = file.read(1)[0]
        file.seek(at)
        file.write(bytes([byte ^ 4]))
