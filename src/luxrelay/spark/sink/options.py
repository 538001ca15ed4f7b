"""The options of the sink: names, defaults, bounds.

Spark prints options in plans and logs, so none of them is a secret: keys and tokens are named by
files or variables, which the tasks read.
"""

import re
from collections.abc import Callable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import Any, Final

from luxrelay.base.parsing.text import is_text, parse_json
from luxrelay.bus.namespace import MAX_PATH_BYTES
from luxrelay.bus.proofs.storage_receipt import REPLICAS_MAX
from luxrelay.bus.sidecar import CiphertextType
from luxrelay.client.connection import RelayContext
from luxrelay.errors import ArchiveArgumentError
from luxrelay.spark.source.options import OUTAGE_MAX_MS, PATH_CHARS_MAX

WHERE: Final = "sink luxrelay"
_NAME_BYTES_MAX: Final = 256
_OF_SPARK: Final = frozenset({"checkpointlocation", "queryname"})
"""Options of a streaming query that Spark also hands to its sink."""
_MISTAKES: Final = {
    "relays": "the sink publishes at a gateway, not at sync ports: give gateway",
    "includeattributes": "give attributesColumn, idColumn or delayColumn",
    "topics": "give topic, or a column topic",
    "key": "give keyFile: Spark shows options in plans and logs",
    "token": "give tokenFile or tokenVariable: Spark shows options in plans and logs",
    "quota": "give quotaFile",
    "fee": "give feeFile",
    "payer": "give payerKeyFile: Spark shows options in plans and logs",
    "path": "call save() or start() without a path, and give topic",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class SinkOptions:
    """Where rows are published, and who signs them."""

    key_file: str
    topic: str | None = None
    """The topic of all rows; None reads it from the column ``topic``."""
    gateway: str | None = None
    """One address or several; None for a context of the machine that runs the task."""
    context: str | None = None
    token_file: str | Mapping[str, str] | None = None
    """For all gateways, or by address; likewise ``token_variable``."""
    token_variable: str | Mapping[str, str] | None = None
    token_in_clear: bool = False
    tls_ca: str | None = None
    derive_keys: bool = True
    writer_id: str | None = None
    replicas: int | None = None
    trusted_relays: tuple[str, ...] = ()
    outage_ms: int | None = None
    skip_invalid: bool = False
    quota_file: str | None = None
    fee_file: str | None = None
    payer_key_file: str | None = None
    """None pays with the key of ``key_file`` itself, whichever key a task signs with."""
    sidecar_column: str | None = None
    sidecar_type: CiphertextType = CiphertextType.BYTES
    sidecar_epoch: int | None = None
    # By options and not by their names: a job's column ``id`` must not begin to drop repeats.
    attributes_column: str | None = None
    id_column: str | None = None
    delay_column: str | None = None
    pack: bool | None = None
    encrypted: bool = False

    @classmethod
    def parse(cls, options: Mapping[str, str]) -> SinkOptions:
        """Return the checked options.

        Raises:
            ArchiveArgumentError: an option is unknown, missing or out of range. The error repeats
                no value, which might be a secret in the wrong place.

        """
        given = {key.lower(): value for key, value in options.items()}
        for key in sorted(given.keys() - _OPTIONS.keys() - _OF_SPARK)[:1]:
            known = ", ".join(sorted(name for name, _, _ in _OPTIONS.values()))
            raise refusal(f"unknown option {key[:80]!r}", _MISTAKES.get(key, f"known: {known}"))
        if "keyfile" not in given:
            hint = "give the path of a key from `luxrelay keys new`, readable where tasks run"
            raise refusal("option keyFile is missing", hint)
        values: dict[str, Any] = {}
        for key in sorted(given.keys() - _OF_SPARK):
            name, field, parser = _OPTIONS[key]
            try:
                values[field] = parser(given[key])
            except ValueError as expected:
                raise refusal(f"option {name} cannot be used", f"give {expected}") from None
        parsed = cls(**values)
        if parsed.gateway and parsed.context:
            raise refusal("options gateway and context exclude each other", "give one")
        if parsed.writer_id and not parsed.derive_keys:
            raise refusal("option writerId has no effect with deriveKeys=false", "leave one out")
        _check_payment_and_sidecar(values.keys())
        _check_tokens(parsed)
        return parsed


def _check_tokens(options: SinkOptions) -> None:
    for name, value in ("tokenFile", options.token_file), ("tokenVariable", options.token_variable):
        if isinstance(value, Mapping) and not (
            options.gateway and value.keys() <= {*RelayContext.of(options.gateway).urls}
        ):
            hint = "give a JSON object whose keys are addresses in gateway"
            raise refusal(f"option {name} cannot be used", hint)


def _check_payment_and_sidecar(given: AbstractSet[str]) -> None:
    if {"quota_file", "fee_file"} <= given:
        raise refusal("options quotaFile and feeFile exclude each other", "give one")
    if "payer_key_file" in given and not {"quota_file", "fee_file"} & given:
        raise refusal("option payerKeyFile has nothing to pay from", "give quotaFile or feeFile")
    if {"sidecar_type", "sidecar_epoch"} & given and "sidecar_column" not in given:
        raise refusal("no column is named for the sidecar", "give sidecarColumn")


def refusal(what: str, hint: str) -> ArchiveArgumentError:
    """Return the error for something that the sink cannot write."""
    return ArchiveArgumentError(what, where=WHERE, hint=hint)


def _text(bytes_max: int) -> Callable[[str], str]:
    def parse(value: str) -> str:
        if not is_text(value) or not 1 <= len(value.encode()) <= bytes_max:
            raise ValueError(f"1 to {bytes_max} bytes of text")
        return value

    return parse


def _path(value: str) -> str:
    if not value or len(value) > PATH_CHARS_MAX or re.search(r"[\0\n]|-----BEGIN|://", value):
        raise ValueError("the path of a local file, not its content or a URI")
    return value


def _by_gateway(parse_one: Callable[[str], str]) -> Callable[[str], str | dict[str, str]]:
    def parse(value: str) -> str | dict[str, str]:
        if not value.startswith("{"):
            return parse_one(value)
        try:
            found = parse_json(value)
        except ValueError:
            found = {}
        if not found or not all(isinstance(each, str) for each in found.values()):
            raise ValueError("a JSON object with a text for each gateway")
        return {address: parse_one(each) for address, each in found.items()}

    return parse


def _gateway(value: str) -> str:
    if not re.fullmatch(r"[^\s@?#]+(?:(?<=,) [^\s@?#]+)*", value) or len(value) > PATH_CHARS_MAX:
        raise ValueError("host:port or a URL, or several with commas, without credentials")
    return value


def _list(value: str) -> tuple[str, ...]:
    parts = tuple(part.strip() for part in value.split(","))
    if not all(parts):
        raise ValueError("peer ids with commas between them")
    return parts


def _flag(value: str) -> bool:
    if value.lower() not in {"true", "false"}:
        raise ValueError("true or false")
    return value.lower() == "true"


def _ciphertext_type(value: str) -> CiphertextType:
    if value.upper() not in CiphertextType.__members__:
        raise ValueError("one of " + ", ".join(each.name.lower() for each in CiphertextType))
    return CiphertextType[value.upper()]


def _number(minimum: int, maximum: int) -> Callable[[str], int]:
    def parse(value: str) -> int:
        if not re.fullmatch(r"[0-9]{1,12}", value) or not minimum <= int(value) <= maximum:
            raise ValueError(f"a number from {minimum} to {maximum}")
        return int(value)

    return parse


_TABLE: Final[tuple[tuple[str, str, Callable[[str], object]], ...]] = (
    ("keyFile", "key_file", _path),
    ("topic", "topic", _text(MAX_PATH_BYTES)),
    ("gateway", "gateway", _gateway),
    ("context", "context", _text(_NAME_BYTES_MAX)),
    ("tokenFile", "token_file", _by_gateway(_path)),
    ("tokenVariable", "token_variable", _by_gateway(_text(_NAME_BYTES_MAX))),
    ("tokenInClear", "token_in_clear", _flag),
    ("tlsCa", "tls_ca", _path),
    ("deriveKeys", "derive_keys", _flag),
    ("writerId", "writer_id", _text(_NAME_BYTES_MAX)),
    ("replicas", "replicas", _number(1, REPLICAS_MAX)),
    ("trustedRelays", "trusted_relays", _list),
    ("outageTimeoutMs", "outage_ms", _number(1_000, OUTAGE_MAX_MS)),
    ("skipInvalidRows", "skip_invalid", _flag),
    ("pack", "pack", _flag),
    ("encrypted", "encrypted", _flag),
    ("quotaFile", "quota_file", _path),
    ("feeFile", "fee_file", _path),
    ("payerKeyFile", "payer_key_file", _path),
    ("sidecarColumn", "sidecar_column", _text(_NAME_BYTES_MAX)),
    ("sidecarType", "sidecar_type", _ciphertext_type),
    ("sidecarEpoch", "sidecar_epoch", _number(0, 10**12 - 1)),
    ("attributesColumn", "attributes_column", _text(_NAME_BYTES_MAX)),
    ("idColumn", "id_column", _text(_NAME_BYTES_MAX)),
    ("delayColumn", "delay_column", _text(_NAME_BYTES_MAX)),
)
_OPTIONS: Final = {row[0].lower(): row for row in _TABLE}
