"""The keys of a stream's offset, its version, and the migration of older offsets. Pure.

Spark keeps an offset as a JSON object, and a source cannot rewrite it. So `upgraded` converts each
offset that is read, and the next micro-batch saves the current version.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

from luxrelay.errors import ArchiveArgumentError
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.checkpoint.lane_topics import DIGITS
from luxrelay.spark.source.checkpoint.packed_lanes import unpacked
from luxrelay.spark.source.offsets import NAMESPACES_MAX, Offsets

VERSION: Final = 2

_ID: Final = "[0-9a-f]{40}"
_SEQ: Final = "[0-9]{1,19}"
_KEYS: Final = (
    "version",
    # Where the query began.
    f"start(:(?s:.+))?|(before|cut):{_ID}:{_SEQ}|from",
    # What the query selects.
    f"scope:{_ID}|pattern:(?s:.+)|since:(?s:.+)|relay:\\S+|rows:raw",
    "unknown:(rows|selection|deletions)",
    # Single lanes.
    f"(at|began|unused|early|gone|passed|left|plain):{_ID}|lanes",
    f"again:{_ID}:{_SEQ}:{_SEQ}|fork:{_ID}:\\S+",
    f"topic:{_ID}:([0-9a-f]{{{DIGITS}}})+",
    # Ranges and messages that are read out of turn.
    f"(owed|open):{_ID}:{_SEQ}|(late|read):{_ID}:{_SEQ}:[0-9a-f]{{64}}",
    # The account of the whole query.
    f"lost|complete|missed:[0-9]{{1,20}}|horizon(:{_ID}|:\\*)?|policy:{_ID}:{_ID}",
    # Its status.
    f"behind|resolved|(away|refused|disputed|served:{_ID}):\\S+|token:\\S+ (?s:.+)",
    # Only without a version.
    "planned",
)
"""All keys but the lanes; `position`, `lane_topics`, `start` and `status` say what each means."""
_KEY: Final = re.compile("|".join(_KEYS))
_NAMESPACE: Final = re.compile(_ID)


def upgraded(offset: Mapping[str, int]) -> Mapping[str, int]:
    """Return a checked offset in the current version.

    Version 1 does not say what was erased before its query began.

    An offset without a version does not say which kind of rows its query delivers. Its selection is
    all topics if it names none, unless it lacks ``complete`` too: that format saved no selection.
    Its lanes may have no dates, like those of a server that reports none. In place of a start, its
    first batch has its number of messages, under ``planned``.
    """
    if offset.get("version") == VERSION:
        return offset
    if "version" in offset:
        return {**offset, "version": VERSION, "unknown:deletions": 0}
    added = {"version": VERSION, "unknown:rows": 0}
    if not any(key.startswith(("scope:", "pattern:", "complete")) for key in offset):
        added["unknown:selection"] = 0
    if "planned" in offset:
        added["start"] = offset["planned"]
    return {key: value for key, value in offset.items() if key != "planned"} | added


def parse_offsets(value: object) -> Offsets:
    """Return the checked lanes of a decoded JSON value, keys in order.

    Raises:
        ArchiveArgumentError: the value is no object of namespace ids to sequences.

    """
    if not isinstance(value, Mapping) or len(offsets := lasts_of(value)) > NAMESPACES_MAX:
        raise ArchiveArgumentError(
            "offsets are not a JSON object of namespaces to sequences", where="startingOffsets"
        )
    return dict(sorted(offsets.items()))


def lasts_of(offset: Mapping[Any, Any]) -> Offsets:
    """Check an offset, and return its lanes, however many; raises as `parse_offsets`."""
    if (version := offset.get("version", VERSION)) not in range(1, VERSION + 1):
        raise ArchiveArgumentError(
            f"the offsets have version {version!r:.20}, and this LuxRelay knows {VERSION}",
            where="offsets",
            hint="upgrade LuxRelay, or restore the checkpoint from before its upgrade",
        )
    offsets: Offsets = {}
    for key, seq in unpacked(offset).items():
        if isinstance(key, str) and isinstance(seq, int) and _KEY.fullmatch(key):
            continue
        name = key.removeprefix("0x").lower() if isinstance(key, str) else ""
        if not _NAMESPACE.fullmatch(name):
            raise ArchiveArgumentError(
                f"{key!r:.60} is not a namespace id", where="offsets", hint="give 40 hex digits"
            )
        if isinstance(seq, bool) or not isinstance(seq, int) or not 0 <= seq <= MAX_I64:
            raise ArchiveArgumentError(
                f"{seq!r:.60} is not a sequence number", where=f"offsets of {name}"
            )
        offsets[name] = seq
    return offsets
