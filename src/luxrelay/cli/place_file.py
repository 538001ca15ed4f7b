"""The migration of a place file to a position file, for `sub --position`.

A place file is one JSON object: lanes with their sequences, ``version``, and ``timestamps`` by
lane. It names no topic.
"""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from luxrelay.base.os.files import read_bounded, write_whole
from luxrelay.base.os.formats import check_version
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.client.connection import file_errors
from luxrelay.client.core.reader.saved import HandledLane
from luxrelay.client.core.subscriptions.position import SubscriberPosition, TopicProgress
from luxrelay.client.state.position_log import POSITIONS_BYTES_MAX, VERSION, parse_log
from luxrelay.errors import ClientFileError, UsageError

_VERSION: Final = 1
_COMPLETE: Final = b"complete".hex()
_HORIZON: Final = b"horizon".hex()
"""Two times that a place file has among the timestamps of its lanes."""


def convert_place_file(path: Path, topics: Sequence[NamespaceId]) -> None:
    """Replace a place file by a position file; leave any other file to the subscriber."""
    try:
        snapshot, _ = parse_log(read_bounded(path, POSITIONS_BYTES_MAX))
    except OSError, ValueError:
        return
    if not isinstance(snapshot, dict) or "namespace" in snapshot:
        return
    if len(topics) != 1:
        hint = "read that topic alone once; later runs may add others"
        raise UsageError("the file has the position of one topic", where=str(path), hint=hint)
    check_version(
        snapshot.pop("version", 1),
        supported=_VERSION,
        name="the file of positions",
        where=path,
        error=ClientFileError,
    )
    (topic,) = topics
    try:
        position = _position_of(snapshot, topic)
    except (ValueError, TypeError, AttributeError) as error:
        raise ClientFileError("the file contains no positions", where=str(path)) from error
    converted = {"version": VERSION, "namespace": topic.hex(), **position.snapshot()}
    with file_errors(path, "the positions"):
        write_whole(path, json.dumps(converted).encode() + b"\n")


def _position_of(saved: dict[str, Any], topic: NamespaceId) -> SubscriberPosition:
    dates = {name: int(time_ms) for name, time_ms in saved.pop("timestamps", {}).items()}
    horizon_ms = dates.pop(_HORIZON, 0)
    complete_ms = dates.pop(_COMPLETE, 0)
    position = SubscriberPosition([topic])
    for name, seq in saved.items():
        lane = HandledLane(NamespaceId(from_hex(name, NAMESPACE_BYTES)), seq=int(seq))
        if newest_ms := dates.get(name, 0):
            lane.advance(lane.seq, newest_ms)
        position.set(lane)
    newest_ms = max(dates.values(), default=0)
    if complete_ms or newest_ms:  # a reader was up to date no later than with its newest message
        position.progress[topic] = TopicProgress(complete_ms or newest_ms, horizon_ms)
    # A place file keeps neither the ids of its messages nor the lanes that passed the horizon.
    position.ids.forgotten_ms = newest_ms
    position.retired.forgotten_ms = horizon_ms
    return position
