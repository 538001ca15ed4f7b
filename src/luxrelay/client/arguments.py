"""Checks of the arguments that several clients take."""

from collections.abc import Mapping
from pathlib import Path

from luxrelay.client.core.requests.caller import checked_timeout
from luxrelay.errors import ClientArgumentError

type StateFiles = Mapping[str, Path | str] | Mapping[bytes, Path | str]
"""The state file of each of some topics."""


def expect(value: object, kind: type, where: str, hint: str) -> None:
    """Raise `ClientArgumentError` unless a value is of a class."""
    if not isinstance(value, kind):
        what = f"{kind.__name__} is expected, not {type(value).__name__}"
        raise ClientArgumentError(what, where=where, hint=hint)


def optional_timeout(timeout_s: float | None) -> float | None:
    """Return a checked timeout, or None for none."""
    return None if timeout_s is None else checked_timeout(timeout_s)


def state_paths(state: StateFiles | None) -> dict[str | bytes, Path]:
    """Return absolute paths, which a later change of the working folder does not move."""
    if state is None:
        return {}
    expect(state, Mapping, "state", 'give each topic its file, as in {"/orders": "orders.state"}')
    paths: dict[str | bytes, Path] = {x: Path(file).absolute() for x, file in state.items()}
    if len(set(paths.values())) < len(paths):
        hint = "give each topic a file of its own"
        raise ClientArgumentError("two topics have the same file", where="state", hint=hint)
    return paths


def as_bytes(payload: bytes | str) -> bytes:
    """Return a payload that cannot change any more; text as UTF-8."""
    if type(payload) is bytes:
        return payload
    try:
        return payload.encode() if isinstance(payload, str) else bytes(memoryview(payload))
    except (TypeError, UnicodeEncodeError) as error:
        raise ClientArgumentError(
            f"this {type(payload).__name__} is neither bytes nor UTF-8 text",
            where="payload",
            hint="encode it first, for example with json.dumps",
        ) from error
