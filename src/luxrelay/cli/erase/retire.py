"""What `node erase --retire` keeps and drops of a former key's orders."""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from luxrelay.base.times import time_text
from luxrelay.bus.erasure.erase_keys import (
    EraseKeys,
    RetiredKey,
    Statement,
    is_genuine,
    statement_of,
)
from luxrelay.cli.process.output import table
from luxrelay.errors import UsageError
from luxrelay.node.cluster.erasure.book import OrderAuthority, due_ms


class Review(NamedTuple):
    """The lines of a key on which no earlier retirement has decided, and those to be dropped."""

    kept: list[Statement]
    dropped: list[Statement]

    def __str__(self) -> str:
        rows = [_row(x, "kept") for x in self.kept] + [_row(x, "dropped") for x in self.dropped]
        lines = [table(("hash", "fate", "scope", "target", "up to"), rows)] if rows else []
        counts = f"keeps orders: {len(self.kept):,}, and drops: {len(self.dropped):,}"
        return "\n".join([*lines, f"retiring the key {counts}; no further order of it will count"])


def _row(statement: Statement, fate: str) -> tuple[str, ...]:
    if isinstance(statement, RetiredKey):
        return statement.digest.hex(), fate, "retirement", statement.retired.hex(), ""
    about = statement.scope.value, statement.target.hex(), time_text(statement.until_ms)
    return statement.digest.hex(), fate, *about


def keys_in(lines: Sequence[bytes], authority: OrderAuthority) -> EraseKeys:
    """Return the listed keys with the retirements in a file."""
    found = (statement_of(line) for line in lines if b'"retired"' in line)
    genuine = [x for x in found if isinstance(x, RetiredKey) and is_genuine(x)]
    return EraseKeys(authority.keys, genuine)


def review_of(
    lines: Sequence[bytes],
    key: bytes,
    drop: Collection[bytes],
    authority: OrderAuthority,
    now_ms: int,
) -> Review:
    """Keep what a key has signed in a file, except for some hashes; raises `UsageError`."""
    if key in authority.keys:
        hint = "first replace it there at every relay, and restart them"
        raise UsageError("node.erase_keys still lists this key", where="--retire", hint=hint)
    keys, read = keys_in(lines, authority), map(statement_of, lines)
    own = {x.digest: x for x in read if x and x.key == key and is_genuine(x)}
    if unknown := [each for each in drop if each not in own]:
        what = f"this relay has no order of that key with the hash {unknown[0].hex()}"
        raise UsageError(what, where="--drop", hint="--dry-run lists the hashes")
    review = Review([], [])
    for digest, each in own.items():
        if keys.is_dropped(each):
            continue
        # What no relay has obeyed must not come into force by being kept.
        if digest in drop or each.network != authority.network or _is_void(each, authority, now_ms):
            review.dropped.append(each)
        elif keys.objection(each):
            review.kept.append(each)
    return review


def _is_void(statement: Statement, authority: OrderAuthority, now_ms: int) -> bool:
    if isinstance(statement, RetiredKey):
        return statement.retired in authority.keys
    return due_ms(statement) > now_ms
