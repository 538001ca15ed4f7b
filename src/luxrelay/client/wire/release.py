"""Refuses a relay that is too old, whose missing fields would be read as defaults."""

import re
from collections.abc import Mapping
from typing import Any, Final

from luxrelay.errors import ClientRemoteError

_OLDEST: Final = (0, 9)
_VERSION: Final = re.compile(r"([0-9]{1,6})\.([0-9]{1,6})\.[0-9]{1,6}")


def require_release(limits: Mapping[str, Any], where: str) -> None:
    """Raise `ClientRemoteError` if a relay's description names a version that is too old."""
    found = _VERSION.match(str(limits.get("version")))
    if found and (int(found[1]), int(found[2])) < _OLDEST:
        raise ClientRemoteError(
            f"the relay runs LuxRelay {found[0]}, and this client needs 0.9.0 or later",
            where=where,
            hint="upgrade the relay first",
        )
