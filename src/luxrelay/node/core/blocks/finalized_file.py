"""The hashes that this relay has announced as finalized, kept across restarts."""

import json
from pathlib import Path
from typing import Final

from luxrelay.base.os.files import read_bounded, write_whole
from luxrelay.base.os.formats import check_version
from luxrelay.base.parsing.text import parse_json
from luxrelay.errors import GatewayError
from luxrelay.node.core.blocks.recent import HEIGHTS_MAX

FINALIZED_FILE: Final = "finalized.json"
_FORMAT: Final = 1
_BYTES_MAX: Final = 256 * HEIGHTS_MAX


def record_finalized(path: Path, height: int, block_hash: bytes) -> None:
    """Save a hash before it is announced; blocks, and allows one caller at a time.

    Raises:
        GatewayError: another hash has, or may have, this height; or the file is unusable.

    """
    try:
        hashes, forgotten = _read(path)
        if hashes.get(height) == block_hash.hex():
            return
        if height in hashes or height <= forgotten:
            raise GatewayError(
                f"this relay has announced another finalized block at height {height}"
                if height in hashes
                else f"this relay no longer knows what it announced up to height {forgotten}",
                where="hash",
                hint="check the height and the hash; a finalized block cannot be replaced",
                code="gateway.conflict",
            )
        hashes[height] = block_hash.hex()
        if len(hashes) > HEIGHTS_MAX:
            del hashes[forgotten := min(hashes)]
        saved = {"version": _FORMAT, "forgotten": forgotten, "hashes": list(hashes.items())}
        write_whole(path, json.dumps(saved).encode())
    except OSError as error:
        raise _unusable(f"cannot be read or written: {error.strerror}") from error
    except (ValueError, TypeError, KeyError) as error:
        raise _unusable("is damaged") from error


def _read(path: Path) -> tuple[dict[int, str], int]:
    """Return the hashes by height, and the highest height that is no longer among them."""
    try:
        saved = parse_json(read_bounded(path, _BYTES_MAX))
    except FileNotFoundError:
        return {}, -1
    name = "the file of finalized blocks"
    check_version(
        saved["version"], supported=_FORMAT, name=name, where=path.name, error=GatewayError
    )
    return {int(height): str(each) for height, each in saved["hashes"]}, int(saved["forgotten"])


def _unusable(what: str) -> GatewayError:
    return GatewayError(
        f"the file of finalized blocks {what}",
        where=FINALIZED_FILE,
        hint="restore it in the data folder; without it the relay could finalize a height twice",
        code="gateway.fault",
    )
