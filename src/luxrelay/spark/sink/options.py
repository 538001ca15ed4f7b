"""The options of the sink: names, defaults, bounds.

Spark prints options in plans and logs, so none of them is a secret: keys and tokens are named by
files or variables, which the tasks read.
"""

import re
from collections.abc import Callable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import ClassVar, Final

from luxrelay.bus.namespace import MAX_PATH_BYTES
from luxrelay.bus.proofs.storage_receipt import REPLICAS_MAX
from luxrelay.bus.sidecar import CiphertextType
from luxrelay.errors import ArchiveArgumentError
from luxrelay.spark.gateway import NAME_BYTES_MAX, GatewayOptions, OptionTable, flag, text
from luxrelay.spark.key_file import path
from luxrelay.spark.source.options import OUTAGE_MAX_MS, parse_owners

WHERE: Final = "sink luxrelay"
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
class SinkOptions(GatewayOptions):
    """Where rows are published, and who signs them."""

    where: ClassVar[str] = WHERE

    key_file: str
    topic: str | None = None
    """The topic of all rows; None reads it from the column ``topic``."""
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
    owners: tuple[tuple[str, bytes], ...] = ()
    """Topics with the addresses of their owners, whose policies say for whom to encrypt."""

    @classmethod
    def parse(cls, options: Mapping[str, str]) -> SinkOptions:
        """Return the checked options.

        Raises:
            ArchiveArgumentError: an option is unknown, missing or out of range. The error repeats
                no value, which might be a secret in the wrong place.

        """
        given = {key.lower(): value for key, value in options.items()}
        own = {key: value for key, value in given.items() if key not in _OF_SPARK}
        values = cls.values_of(own, _TABLE, _MISTAKES)
        if "keyfile" not in given:
            hint = (
                "give the path of a signing key from `luxrelay keys new`, readable where tasks run"
            )
            raise refusal("option keyFile is missing", hint)
        parsed = cls(**values)
        if parsed.writer_id and not parsed.derive_keys:
            raise refusal("option writerId has no effect with deriveKeys=false", "leave one out")
        _check_owners(parsed)
        _check_payment_and_sidecar(values.keys())
        return parsed


def _check_owners(options: SinkOptions) -> None:
    """Refuse a mistyped topic, which would leave the real one to the relays' word."""
    names = {name for name, _ in options.owners}
    if any("*" in name for name in names) or (names and options.topic not in {None, *names}):
        raise refusal("option owners cannot be used", "name the topics that are written, in full")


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


def _list(value: str) -> tuple[str, ...]:
    parts = tuple(part.strip() for part in value.split(","))
    if not all(parts):
        raise ValueError("peer ids with commas between them")
    return parts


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


_TABLE: Final[OptionTable] = (
    ("keyFile", "key_file", path),
    ("topic", "topic", text(MAX_PATH_BYTES)),
    ("deriveKeys", "derive_keys", flag),
    ("writerId", "writer_id", text(NAME_BYTES_MAX)),
    ("replicas", "replicas", _number(1, REPLICAS_MAX)),
    ("trustedRelays", "trusted_relays", _list),
    ("outageTimeoutMs", "outage_ms", _number(1_000, OUTAGE_MAX_MS)),
    ("skipInvalidRows", "skip_invalid", flag),
    ("pack", "pack", flag),
    ("encrypted", "encrypted", flag),
    ("owners", "owners", parse_owners),
    ("quotaFile", "quota_file", path),
    ("feeFile", "fee_file", path),
    ("payerKeyFile", "payer_key_file", path),
    ("sidecarColumn", "sidecar_column", text(NAME_BYTES_MAX)),
    ("sidecarType", "sidecar_type", _ciphertext_type),
    ("sidecarEpoch", "sidecar_epoch", _number(0, 10**12 - 1)),
    ("attributesColumn", "attributes_column", text(NAME_BYTES_MAX)),
    ("idColumn", "id_column", text(NAME_BYTES_MAX)),
    ("delayColumn", "delay_column", text(NAME_BYTES_MAX)),
)
