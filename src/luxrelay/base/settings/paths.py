"""The check of paths, apart from the others because protocol cores do not import `files`."""

from typing import Any

from luxrelay.base.os.files import uri_fault
from luxrelay.base.settings.checks import Check, text


def path_text(minimum: int = 0) -> Check:
    """Return a check for the path of a file or folder, which is no URI."""
    plain = text(minimum)

    def check(value: Any) -> str | None:
        return plain(value) or ("a local or mounted path, no URI" if uri_fault(value) else None)

    return check
