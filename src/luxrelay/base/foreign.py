"""Describes exceptions for logs and status pages without the text that others wrote.

An exception of a library, a provider or an application's callback may quote a URL with an API
key, a password or a token, and no pattern finds them all. So its text is never shown. Its type,
its numeric codes and the place where it was raised are, and they cannot hold a secret.
"""

import os
import traceback
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import PurePath
from typing import Final

from luxrelay.errors import LuxRelayError

_CAUSES_MAX: Final = 8
_FRAMES_MAX: Final = 30
_HTTP_STATUSES: Final = range(100, 600)


def describe(error: BaseException) -> str:
    """Return one line: the text of our own error, or the type and codes of any other."""
    first, *causes = islice(_chain(error), _CAUSES_MAX)
    if isinstance(first, LuxRelayError):
        return str(first)
    return f"{_summary(first)}, caused by {_summary(causes[-1])}" if causes else _summary(first)


def describe_at(error: BaseException) -> str:
    """Return `describe` with the file and line of the outermost frame outside LuxRelay."""
    ours = str(PurePath(__file__).parents[1])
    foreign = [each for each in _frames(next(_chain(error))) if not each[0].startswith((ours, "<"))]
    if not foreign:
        return describe(error)
    file, line, _ = foreign[0]
    return f"{describe(error)} at {PurePath(file).name}:{line}"


def trace(error: BaseException) -> str:
    """Return a traceback, the outermost exception first, without source lines."""
    lines: list[str] = []
    for each in islice(_chain(error), _CAUSES_MAX):
        lines.append(f"{'caused by ' if lines else 'Traceback of '}{_summary(each)}")
        frames = _frames(each)[-_FRAMES_MAX:]
        lines += [f"  {file}:{line} in {function}" for file, line, function in frames]
    return "\n".join(lines)


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an exception and its causes; an exception group stands for its first member."""
    while error is not None:
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        yield error
        error = error.__cause__ or (None if error.__suppress_context__ else error.__context__)


def _frames(error: BaseException) -> list[tuple[str, int, str]]:
    walked = traceback.walk_tb(error.__traceback__)
    return [(frame.f_code.co_filename, line, frame.f_code.co_name) for frame, line in walked]


def _summary(error: BaseException) -> str:
    name = type(error).__name__
    if isinstance(error, LuxRelayError):
        return f"{name}: {error}"
    detail = ""
    with suppress(Exception):  # an attribute of a foreign class may be a property that fails
        detail = _detail(error)
    return f"{name} ({detail})" if detail else name


def _detail(error: BaseException) -> str:
    # Where requests, httpx, aiohttp and urllib keep the status.
    for holder in (getattr(error, "response", None), error):
        for name in ("status_code", "status"):
            if isinstance(status := getattr(holder, name, None), int) and status in _HTTP_STATUSES:
                return f"HTTP {status:d}"
    if isinstance(error, OSError) and type(error.errno) is int and error.errno > 0:
        return os.strerror(error.errno)
    if isinstance(error, ImportError | AttributeError | NameError):
        return error.name or ""  # a name in the source code
    return ""
