"""Files to pay from: prepaid quotas, or JSON with an on-chain payment, a voucher or a stake."""

import re
from collections.abc import Callable
from json import JSONDecodeError
from pathlib import Path
from typing import Any, Final

from luxrelay.base.parsing.text import parse_json
from luxrelay.base.parsing.textfile import read_text, read_utf8
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import FeePayer, OnChain, SigningKey, Stake, StateChannel
from luxrelay.bus.fees.fee import FeeBody
from luxrelay.bus.prepaid import SignedQuota
from luxrelay.errors import BusArgumentError, FeeError, InputError

_BYTES_MAX: Final = 64 * 1024
_QUOTAS_BYTES_MAX: Final = 1024 * 1024


def _number(value: object) -> int:
    # Also as text, because most JSON writers round amounts above 2^53.
    if not re.fullmatch(r"[0-9]{1,78}", str(value)):
        raise ValueError("expected a whole number")
    return int(str(value))


def _text(value: object) -> str:
    if isinstance(value, str):
        return value
    raise ValueError("expected a string")


def _hex(value: object) -> bytes:
    return from_hex(_text(value))


def _hashes(value: object) -> tuple[bytes, ...]:
    if isinstance(value, list):
        return tuple(map(_hex, value))
    raise ValueError("expected a list of hashes")


_KINDS: Final[dict[str, tuple[Callable[..., FeeBody], dict[str, Callable[[object], Any]]]]] = {
    "on_chain": (
        OnChain,
        {
            "chainId": _number,
            "contract": _hex,
            "txHash": _hex,
            "logIndex": _number,
            "amount": _number,
        },
    ),
    "state_channel": (StateChannel, {"channelId": _hex, "cumulative": _number}),
    "stake": (
        Stake,
        {"amount": _number, "validUntil": _number, "root": _hex, "index": _number, "path": _hashes},
    ),
}


def read_quotas(path: Path) -> list[SignedQuota]:
    """Return the quotas of a file, one in hex a line; empty lines and #-lines are skipped.

    Raises:
        InputError: the file cannot be read, has no quota, or has a line that is not a quota.

    """
    try:
        lines = read_utf8(path, _QUOTAS_BYTES_MAX).decode("ascii", "replace").splitlines()
    except OSError as error:
        raise InputError(f"cannot read it: {error.strerror}", where=str(path)) from error
    found = []
    for number, line in enumerate(map(str.strip, lines), 1):
        if not line or line.startswith("#"):
            continue
        try:
            found.append(SignedQuota.decode(from_hex(line)))
        except (ValueError, FeeError) as error:
            raise InputError(f"no quota: {error}", where=f"{path}:{number}") from error
    if not found:
        raise InputError(
            "it contains no quota", where=str(path), hint="`luxrelay fees issue` makes one"
        )
    return found


def read_fee(path: Path, key: SigningKey) -> FeePayer:
    """Return the payer that a file describes; raises `InputError` if it describes none."""
    try:
        return _payer(parse_json(read_text(path, _BYTES_MAX)), key)
    except OSError as error:
        raise InputError(f"cannot read it: {error.strerror}", where=str(path)) from error
    except JSONDecodeError as error:
        raise InputError(f"not JSON: {error}", where=str(path)) from error
    except BusArgumentError as error:
        raise InputError(error.what, where=str(path)) from error
    except ValueError as error:
        raise InputError(str(error), where=str(path)) from error


def _payer(form: object, key: SigningKey) -> FeePayer:
    if not isinstance(form, dict) or (kind := str(form.pop("kind", ""))) not in _KINDS:
        raise ValueError(f'expected an object whose "kind" is one of {", ".join(_KINDS)}')
    body, fields = _KINDS[kind]
    fields = {"network": _text, **fields}
    if odd := sorted(form.keys() ^ fields.keys()):
        fault = "missing" if odd[0] in fields else "unknown"
        raise ValueError(f"{fault} key {odd[0]!r}; {kind} has {', '.join(fields)}")
    values = {}
    for name, read in fields.items():
        try:
            values[re.sub(r"(?=[A-Z])", "_", name).lower()] = read(form[name])
        except ValueError as error:
            raise ValueError(f"{name}: {error}") from error
    network = values.pop("network")
    return FeePayer(key, body(**values), network)
