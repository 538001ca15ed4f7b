"""The options of the data source ``luxrelay``: names, defaults, bounds.

Spark hands options over as text with lower-case keys; `SourceOptions.parse` makes one checked
value of them, so that every mistake is found before a relay is asked.

Does no I/O.
"""

import json
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from itertools import combinations
from pathlib import Path
from typing import Any, Final, Literal
from uuid import uuid4

from luxrelay.base.parsing.text import parse_json
from luxrelay.base.parsing.wire import from_hex
from luxrelay.base.times import parse_time_ms
from luxrelay.bus import constants as c
from luxrelay.bus.namespace import MAX_PATH_BYTES, topic_namespace
from luxrelay.bus.topics.patterns import PATTERNS_MAX, TopicPattern
from luxrelay.errors import ArchiveArgumentError, BusArgumentError
from luxrelay.spark.key_file import PATH_CHARS_MAX, path
from luxrelay.spark.secret_forms import without_secret_forms
from luxrelay.spark.source.checkpoint.formats import parse_offsets
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.offsets import Offsets

ID_WINDOW_MS: Final = 3_600_000
"""The default of ``gateway.group_id_window_ms``, whose bounds the option has too."""
RELAYS_MAX: Final = 64
NAMESPACES_MAX: Final = 10_000
"""Namespaces that may be named one by one; ``all`` has no such bound."""
OUTAGE_MS: Final = 300_000
"""How long a stream waits for relays unless ``outageTimeoutMs`` is given."""
OUTAGE_MAX_MS: Final = 604_800_000
PARTITIONS_MAX: Final = 1_024
TASK_BYTES: Final = 64 * 1024 * 1024
TOPICS_MAX: Final = 256
"""Topics and parents of one read; each costs a call to every relay in each survey."""
PATIENCE_MAX_MS: Final = 86_400_000
ROWS_MAX: Final = 10_000_000
"""Upper bound of maxRowsPerTrigger, rows."""
_BATCH_BYTES: Final = 256 * 1024 * 1024
TIMEOUT_MIN_MS: Final = 100
TIMEOUT_MAX_MS: Final = 600_000

_EXCLUSIVE: Final = (
    *combinations(("subscribe", "subscribePattern", "namespaces"), 2),
    ("startingTimestamp", "startingOffsets"),
    ("endingTimestamp", "endingOffsets"),
)
_REMOVED: Final = {"topics": "subscribe", "topicPattern": "subscribePattern"}
_VERIFIED: Final = ("messages", "records")
_OF_MESSAGES: Final = (
    "boundNetwork", "includeAttributes", "packIdColumn", "owners", "waitForResolved",
    "includeKey", "uniqueIds", "keyFile",
)  # fmt: skip
_OF_TABLE: Final = "option."
"""The prefix that Spark's catalog adds to each key of a table's OPTIONS."""
_REGULAR_EXPRESSION: Final = re.compile(r"\.[*+]|^\^|\$$|[|\\]|\[.+\]")
_ADDRESS: Final = re.compile(r"(?:\[[0-9A-Fa-f:.]+\]|[^\s:,/]+):[0-9]{1,5}")

ReadMode = Literal["all", "any"]
HeadMode = Literal["contiguous", "latest"]
Delivery = Literal["rows", "tasks"]
DELIVERIES: Final = ("rows", "tasks")
TimeType = Literal["bigint", "timestamp"]


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceOptions:
    """What to read, from whom, and how much at a time."""

    relays: tuple[str, ...]
    """``relays``: addresses host:port of RelaySync services, comma-separated, 64 at most."""
    namespaces: tuple[bytes, ...] = ()
    """``namespaces``: ids as 40 hex digits, comma-separated; empty (``all``) reads everything."""
    parent: bytes | None = None
    """``namespaces`` as ``parent:<hex>`` or ``topic:<name>``: this namespace and its lanes."""
    further_parents: tuple[bytes, ...] = ()
    """The others, when ``namespaces`` or ``subscribe`` lists several."""
    topics: tuple[str, ...] = ()
    """The names of the parents that were given as topics."""
    patterns: tuple[TopicPattern, ...] = ()
    """``subscribePattern``: read the topics whose names match one of these, also later ones."""
    fail_on_unknown: bool | None = None
    """``failOnUnknown``: refuse a topic or namespace of which no relay has had a message; when not
    given, true except for patterns and in a stream that names them in ``namespaces``."""
    starting: Literal["earliest", "latest"] | Offsets = "earliest"
    """``startingOffsets``: earliest, latest or JSON ``{namespace hex: last sequence read}``."""
    starting_ms: int | None = None
    """``startingTimestamp``: begin each namespace at its first message signed then or later."""
    ending: Offsets | None = None
    """``endingOffsets``: the last sequence of each namespace in a batch read; None for latest."""
    rows: Literal["raw", "messages", "records"] = "records"
    """``rows``: verified ``records``, as ``messages`` without ``index``; or each ``raw`` copy."""
    is_rows_given: bool = False
    subscribes: bool = False
    """``subscribe`` or ``subscribePattern`` is given."""
    bound_network: str = ""
    """``boundNetwork``: with ``rows=messages``, the network whose signatures are bound."""
    rows_max: int = 200_000
    """``maxRowsPerTrigger``: records of a micro-batch, or raw rows of all relays; up to 10^7."""
    read_mode: ReadMode = "all"
    """``readMode``: ``all`` reads each relay, so that copies are counted; ``any`` reads one relay
    a range and the next one when it fails."""
    heads: HeadMode = "contiguous"
    """``heads``: wait for missing messages and payloads (``contiguous``), or read what is there
    (``latest``), which gives up on what arrives late."""
    hole_patience_ms: int = 60_000
    """``holePatienceMs``: with contiguous heads, how long a lane waits at a hole or for a payload;
    1 ms to a day."""
    fail_on_data_loss: bool = True
    """``failOnDataLoss``: stop when every relay has forgotten what was not read yet."""
    partitions: int = 2
    """``numPartitions``: parallel tasks of one read, 1 to 1,024; the default is only a minimum."""
    timeout_ms: int | None = None
    """``timeoutMs``: how long a relay may take for one call, 100 ms to ten minutes; when not
    given, ten seconds for heads and thirty for a page."""
    outage_ms: int | None = None
    """``outageTimeoutMs``: how long a read that has begun waits for relays that it needs, 0 ms to a
    week; when not given, five minutes in a stream and 0 in a batch read."""
    time_type: TimeType = "bigint"
    """``timeType``: ``received_at`` and ``expires_at`` as Unix milliseconds (``bigint``) or as
    ``timestamp``."""
    tls_ca: str = ""
    """``tlsCa``: a PEM file with the authority of the relays; TLS is spoken when any of the three
    is given. The files are read where tasks run. Each option that names a file may instead be a
    JSON object with a file for some of the relays (`file_for`)."""
    tls_certificate: str = ""
    """``tlsCertificate``: a PEM file with our own certificate, for mutual TLS."""
    tls_key: str = ""
    """``tlsKey``: a PEM file with its key, without a passphrase."""
    fault_rows: bool = False
    """``faultRows``: also yield a row with a null header for each relay that was not read."""
    sidecar: bool = True
    """``sidecar``: rows have the column ``sidecar``; without it they have the first nine."""
    deliver: Delivery = "rows"
    """``deliver``: ``rows``, or ``tasks`` for `ingest`: a row a task, which says what to read
    (`task_source`)."""
    late: bool = False
    """``lateColumn``: rows have the column ``late``."""
    pack_id: bool = False
    """``packIdColumn``: records have the column ``pack_id``."""
    topic_column: bool = False
    """``topicColumn``: raw rows have the column ``topic``."""
    excerpt_column: bool = False
    """``excerptColumn``: raw rows have the column ``excerpt``."""
    handoff: bool = False
    """``handoff``: the reader sets holds and watermarks, as `ingest` may."""
    starting_position: Position = field(default_factory=Position)
    """The whole offset in ``startingOffsets``."""
    pass_erasures: bool = False
    """``passErasures``: with ``failOnDataLoss``, go on where the relays have erased messages."""
    ending_position: Position = field(default_factory=Position)
    """The whole offset in ``endingOffsets``."""
    include_attributes: bool = False
    """``includeAttributes``: messages have the columns ``attributes``, ``id`` and ``delay_s``."""
    include_key: bool = False
    """``includeKey``: records have the columns ``key``, ``deleted`` and ``key_order``."""
    unique_ids: Literal["false", "true", "sender"] = "false"
    """``uniqueIds``: leave out a topic's repeated records, or only those by one sender."""
    id_window_ms: int = ID_WINDOW_MS
    """``idWindowMs``: two records with one id are copies if they were signed closer together."""
    token_file: str = ""
    """``tokenFile``: a file with the token for a gateway's gRPC port, read where tasks run."""
    token_variable: str = ""
    """``tokenVariable``: an environment variable with that token, used in place of the file."""
    token_in_clear: bool = False
    """``tokenInClear``: send a token to another machine without TLS."""
    task_bytes: int = TASK_BYTES
    """A read has a task for about this many bytes; 0 if ``numPartitions`` fixes their number."""
    read_id: str = field(default_factory=lambda: uuid4().hex, compare=False, repr=False)
    """This id is the same in all tasks of one read, so that a process gives each warning once."""
    owners: tuple[tuple[str, bytes], ...] = ()
    """``owners``: topics, each with the address of the owner whose policy says who may write."""
    key_file: str = ""
    """``keyFile``: the signing key of a reader of those topics, read where tasks run."""
    bytes_max: int = _BATCH_BYTES
    """``maxBytesPerTrigger``: bytes of a micro-batch, which always has at least one message."""
    include_refused: bool = False
    """``includeRefused``: keep the rows that ``owners`` refuses, with the column ``refused``."""
    compare_payloads: bool = False
    """``comparePayloads``: `ingest` fetches large payloads from every relay too."""
    ending_ms: int | None = None
    """``endingTimestamp``: a batch read waits for all that was signed before this time."""
    wait_for_resolved: bool = False
    """``waitForResolved``: a stream delivers only what was signed before the resolved time."""
    members: tuple[str, ...] | None = None
    """``members``: the other members of a consortium for which those two wait; None for all."""

    forks: Mapping[str, int] = field(default_factory=dict)
    """No option: the `Position.forks` that a planner applies to what relays say."""

    @property
    def gives_records(self) -> bool:
        """Whether Spark gets a row for each record of a pack."""
        return self.rows != "raw" and self.deliver == "rows"

    @property
    def gives_raw_rows(self) -> bool:
        """Whether Spark gets every relay's unverified copy."""
        return self.rows == "raw" and self.deliver == "rows"

    @property
    def continues(self) -> bool:
        """Whether ``startingOffsets`` is a copy of a stream's offset, and so covers every lane."""
        return self.starting_position.complete_ms > 0

    @property
    def parents(self) -> tuple[bytes, ...]:
        """The namespaces that are read with their lanes."""
        return () if self.parent is None else (self.parent, *self.further_parents)

    @property
    def scope(self) -> frozenset[str]:
        """The topics and namespaces that are named, as hex; empty for all and for patterns."""
        return frozenset(name.hex() for name in (*self.parents, *self.namespaces))

    @property
    def pattern_texts(self) -> frozenset[str]:
        """The patterns as they are written."""
        return frozenset(pattern.text for pattern in self.patterns)

    @property
    def needs_names(self) -> bool:
        """Whether relays are asked for the names of topics."""
        shown = self.topic_column or self.rows != "raw" or self.deliver == "tasks"
        return bool(self.patterns) or (shown and not self.scope)

    @classmethod
    def parse(cls, options: Mapping[str, str]) -> SourceOptions:
        """Return the checked options.

        Raises:
            ArchiveArgumentError: an option is unknown, missing or out of range.

        """
        given = {key.lower(): value for key, value in options.items()}
        _refuse_removed(given)
        unknown = sorted(set(given) - set(_PARSERS))
        if unknown:
            known = ", ".join(sorted(option for option, _ in _PARSERS.values()))
            raise ArchiveArgumentError(
                f"unknown option {unknown[0]!r}", where="source luxrelay", hint=f"known: {known}"
            )
        if "relays" not in given:
            raise ArchiveArgumentError(
                "option relays is missing",
                where="source luxrelay",
                hint="give host:port; a table keeps its OPTIONS only when created without columns",
            )
        values: dict[str, object] = {
            "is_rows_given": "rows" in given,
            "subscribes": "subscribe" in given or "subscribepattern" in given,
        }
        given.setdefault("rows", "raw" if given.get("deliver") == "tasks" else "records")
        _check_combinations(given)
        if "numpartitions" in given:
            values["task_bytes"] = 0
        for key, value in given.items():
            option, parser = _PARSERS[key]
            values.update(parser(option, value))
        if "subscribe" in given:
            values.setdefault("fail_on_unknown", True)
        known_fields = {entry.name for entry in fields(cls)}
        assert set(values) <= known_fields
        parsed = cls(**values)  # type: ignore[arg-type]  # each parser returns its own fields
        _check_files(given, parsed.relays)
        _check_owners(parsed)
        _check_resolved(parsed, given)
        return parsed


def selection_of(given: Mapping[str, str]) -> SourceOptions:
    """Return the checked options of a read that has no ``relays``; raises as their `parse`."""
    return SourceOptions.parse({**given, "relays": "none:1"})


def raw_options(relays: Iterable[str], access: Mapping[str, str] | None) -> SourceOptions:
    """Return the options for all that some relays serve, given those for TLS and tokens."""
    return SourceOptions.parse({"relays": ",".join(relays), "rows": "raw", **(access or {})})


def _refuse_removed(given: Mapping[str, str]) -> None:
    for old, new in _REMOVED.items():
        if old.lower() in given:
            keep = "" if "rows" in given else ", and rows=raw to keep the job's unverified columns"
            raise ArchiveArgumentError(
                f"the option {old} has been removed",
                where="source luxrelay",
                hint=f"give {new} in its place{keep}",
            )


def _check_combinations(given: Mapping[str, str]) -> None:
    for one, other in _EXCLUSIVE:
        if one.lower() in given and other.lower() in given:
            raise _wrong(one, given[one.lower()], f"either {one} or {other}")
    for option in _OF_MESSAGES:
        of_ingest = option == "boundNetwork" and given.get("deliver") == "tasks"
        if given.get("rows") not in _VERIFIED and option.lower() in given and not of_ingest:
            expected = "it with rows=messages or rows=records"
            if option == "keyFile":
                raise _wrong_file(option, expected)
            raise _wrong(option, given[option.lower()], expected)
    if "idwindowms" in given and "uniqueids" not in given:
        raise _wrong("idWindowMs", given["idwindowms"], "it with uniqueIds")
    if given.get("rows") in _VERIFIED and given.get("deliver") == "tasks":
        raise _wrong("deliver", "tasks", "it with rows=raw")
    # Kafka takes a regular expression here, which would match no topic and read as "no data". The
    # patterns of `ingest` are not Kafka's, and may select topics with such characters.
    if "subscribepattern" in given and given.get("deliver") != "tasks":
        value = given["subscribepattern"]
        if any(_REGULAR_EXPRESSION.search(each) for each in _names("subscribePattern", value)):
            expected = "a pattern such as /orders/*/paid or /orders/**, not a regular expression"
            raise _wrong("subscribePattern", value, expected)


def _check_files(given: Mapping[str, str], relays: tuple[str, ...]) -> None:
    for key, value in given.items():
        option, parser = _PARSERS[key]
        if isinstance(parser, _PathText) and not _by_relay(value).keys() <= {*relays}:
            raise _wrong_file(option, "a JSON object whose keys are addresses in relays")


def _check_resolved(options: SourceOptions, given: Mapping[str, str]) -> None:
    """Refuse what would keep a wait for the resolved time from meaning anything."""
    if options.ending_ms is None and not options.wait_for_resolved:
        if options.members is not None:
            raise _wrong("members", given["members"], "it with endingTimestamp or waitForResolved")
    elif options.ending_ms is not None and options.ending_ms <= (options.starting_ms or 0):
        raise _wrong("endingTimestamp", given["endingtimestamp"], "a time after startingTimestamp")
    elif options.namespaces:
        raise _wrong("namespaces", given["namespaces"], "topics: only they have a resolved time")
    elif options.wait_for_resolved and options.heads == "latest":
        raise _wrong("heads", "latest", "either that or waitForResolved")


def _check_owners(options: SourceOptions) -> None:
    """Refuse an owner that would check nothing."""
    if options.include_refused and not options.owners:
        raise _wrong("includeRefused", "true", "it with the option owners")
    if options.key_file and not options.owners:
        raise _wrong_file("keyFile", "it with the option owners")
    for name, _ in options.owners:
        is_matched = "*" not in name and any(each.matches(name) for each in options.patterns)
        if not (is_matched or name in options.topics):
            raise _wrong("owners", name, "only topics that are read, each by its name")


def file_for(value: str, relay: str) -> Path | None:
    """Return the file that the checked value of an option names for a relay, if any."""
    return Path(name) if (name := value_for(value, relay)) else None


def value_for(value: str, relay: str) -> str:
    """Return what the checked value of an option says for a relay; empty if nothing."""
    return str(_by_relay(value).get(relay, "")) if value.startswith("{") else value


def _by_relay(value: str) -> dict[str, Any]:
    return json.loads(value) if value.startswith("{") else {}


def table_options(properties: Mapping[str, str]) -> dict[str, str]:
    """Return the OPTIONS among a table's properties, without owner, comment and the like.

    Empty when the values do not come from ``CREATE TABLE``.
    """
    return {
        key.lower().removeprefix(_OF_TABLE): value
        for key, value in properties.items()
        if key.lower().startswith(_OF_TABLE)
    }


@dataclass(frozen=True, slots=True)
class _ChoiceOption:
    name: str
    allowed: tuple[str, ...]

    def __call__(self, option: str, value: str) -> dict[str, object]:
        if value not in self.allowed:
            raise _wrong(option, value, " or ".join(self.allowed))
        return {self.name: value}


@dataclass(frozen=True, slots=True)
class _Number:
    name: str
    maximum: int
    minimum: int = 1

    def __call__(self, option: str, value: str) -> dict[str, object]:
        number = int(value) if re.fullmatch(r"[0-9]{1,12}", value) else -1
        if not self.minimum <= number <= self.maximum:
            raise _wrong(option, value, f"a number from {self.minimum} to {self.maximum}")
        return {self.name: number}


@dataclass(frozen=True, slots=True)
class _Flag:
    name: str
    words: Mapping[str, bool] = field(default_factory=lambda: {"true": True, "false": False})

    def __call__(self, option: str, value: str) -> dict[str, object]:
        if value.lower() not in self.words:
            raise _wrong(option, value, "true or false")
        return {self.name: self.words[value.lower()]}


@dataclass(frozen=True, slots=True)
class _PathText:
    name: str
    kind: str = "the path of a file"

    def __call__(self, option: str, value: str) -> dict[str, object]:
        expected = f"{self.kind}, or a JSON object with one for each relay"
        try:
            files = parse_json(value) if value.startswith("{") else {"": value}
        except ValueError:
            raise _wrong_file(option, expected) from None
        assert isinstance(files, dict), "JSON that begins with a brace"
        for name in files.values():
            if not (isinstance(name, str) and 0 < len(name) <= PATH_CHARS_MAX) or "\0" in name:
                raise _wrong_file(option, expected)
        return {self.name: value}


def _wrong_file(option: str, expected: str) -> ArchiveArgumentError:
    # Without the value: it may be the token or the key itself.
    what = f"{option} cannot be used"
    return ArchiveArgumentError(what, where="source luxrelay", hint=f"give {expected}")


def _relays(option: str, value: str) -> dict[str, object]:
    relays = tuple(part.strip() for part in value.split(",") if part.strip())
    if not 1 <= len(relays) <= RELAYS_MAX:
        raise _wrong(option, value, f"1 to {RELAYS_MAX} addresses")
    if len(set(relays)) != len(relays):
        raise _wrong(option, value, "each address once")
    for relay in relays:
        if not _ADDRESS.fullmatch(relay) or not 1 <= int(relay.rpartition(":")[2]) <= 65_535:
            raise _wrong(option, relay, "host:port")
    return {"relays": relays}


def _namespace(option: str, text: str) -> bytes:
    try:
        return from_hex(text.strip(), c.NAMESPACE_BYTES)
    except ValueError:
        raise _wrong(option, text, "40 hex digits") from None


def _topic(option: str, name: str) -> bytes:
    try:
        return topic_namespace(name)
    except BusArgumentError, UnicodeEncodeError:
        raise _wrong(option, name, f"a topic of 1 to {MAX_PATH_BYTES} bytes") from None


def _parents(option: str, topics: list[str], ids: list[bytes]) -> dict[str, object]:
    if not 1 <= len(topics) + len(ids) <= TOPICS_MAX:
        raise _wrong(option, f"{len(topics) + len(ids)} names", f"1 to {TOPICS_MAX}")
    first, *others = dict.fromkeys([*(_topic(option, name) for name in topics), *ids])
    return {"parent": first, "further_parents": tuple(others), "topics": tuple(topics)}


def _names(option: str, value: str) -> list[str]:
    if not value.lstrip().startswith("["):
        return [name.strip() for name in value.split(",")]
    names = _json(option, value, "names with commas between them, or a JSON array")
    if not isinstance(names, list) or not all(isinstance(name, str) for name in names):
        raise _wrong(option, value, "a JSON array of names")
    return names


def _topics(option: str, value: str) -> dict[str, object]:
    return _parents(option, _names(option, value), [])


def _patterns(option: str, value: str) -> dict[str, object]:
    texts = dict.fromkeys(_names(option, value))
    if not 1 <= len(texts) <= PATTERNS_MAX:
        raise _wrong(option, f"{len(texts)} patterns", f"1 to {PATTERNS_MAX}")
    try:
        return {"patterns": tuple(map(TopicPattern.parse, texts))}
    except BusArgumentError as error:
        what = f"{option} cannot be used: {error.what}"
        raise ArchiveArgumentError(what, where="source luxrelay", hint=error.hint) from None


def _namespaces(option: str, value: str) -> dict[str, object]:
    if value.strip() == "all":
        return {}
    if value.startswith(("topic:", "parent:")):
        # Only before a prefix: a topic's name may have commas.
        parts = [part.partition(":") for part in re.split(r",\s*(?=topic:|parent:)", value)]
        ids = [_namespace(option, text) for kind, _, text in parts if kind == "parent"]
        return _parents(option, [text for kind, _, text in parts if kind == "topic"], ids)
    if value.startswith("/"):
        raise _wrong(option, value, f"a topic as topic:{value[:80]}")
    names = tuple(dict.fromkeys(_namespace(option, part) for part in value.split(",")))
    if len(names) > NAMESPACES_MAX:
        raise _wrong(option, f"{len(names)} ids", f"{NAMESPACES_MAX} ids at most, or all")
    return {"namespaces": names}


def _starting(option: str, value: str) -> dict[str, object]:
    if value in {"earliest", "latest"}:
        return {"starting": value}
    offsets = _json(option, value, "earliest, latest or a JSON object")
    return {"starting": parse_offsets(offsets), "starting_position": _copied(offsets)}


def _copied(offset: Any) -> Position:
    """Return the position of an offset in the options, without another query's losses."""
    # The user writes the option, so its marks of proven lanes are not trusted.
    return replace(Position.parse(offset), lost=0, missed=None, lanes=frozenset())


def _ending(option: str, value: str) -> dict[str, object]:
    if value == "latest":
        return {}
    expected = "latest, or a JSON object with one namespace or more"
    offsets = _json(option, value, expected)
    if not offsets or not isinstance(offsets, dict):
        raise _wrong(option, value, expected)
    return {"ending": parse_offsets(offsets), "ending_position": _copied(offsets)}


def _timestamp(option: str, value: str) -> dict[str, object]:
    expected = "a time: Unix milliseconds, or ISO 8601 with a zone"
    if re.fullmatch(r"0|[0-9]{12,15}", value):  # fewer digits are seconds, or a date
        time_ms = int(value)
    else:
        try:
            time_ms = parse_time_ms(value)
        except ValueError:
            raise _wrong(option, value, expected) from None
    if time_ms < 0:
        raise _wrong(option, value, expected)
    return {"ending_ms" if option == "endingTimestamp" else "starting_ms": time_ms}


def _members(option: str, value: str) -> dict[str, object]:
    if not all(names := _names(option, value)):
        raise _wrong(option, value, "names from the roster, or [] for the relays' own cluster")
    return {"members": tuple(names)}


def _size(option: str, value: str) -> dict[str, object]:
    found = re.fullmatch(r"([0-9]{1,19}) ?(?:([kmgt])(?:i?b)?|b)?", value.strip().lower())
    if not (found and int(found[1])):
        raise _wrong(option, value, "a number of bytes above 0, or a size such as 64m or 2g")
    return {"bytes_max": int(found[1]) * 1024 ** " kmgt".index(found[2] or " ")}


def _unique_ids(option: str, value: str) -> dict[str, object]:
    # PySpark spells a bool in either case.
    return _ChoiceOption("unique_ids", ("true", "false", "sender"))(option, value.lower())


def _network(option: str, value: str) -> dict[str, object]:
    if not value:
        raise _wrong(option, value, "the name of a network")
    return {"bound_network": value}


def _key_file(option: str, value: str) -> dict[str, object]:
    try:
        return {"key_file": path(value)}
    except ValueError as expected:
        raise _wrong_file(option, str(expected)) from None


def parse_owners(value: str) -> tuple[tuple[str, bytes], ...]:
    """Parse the option ``owners``; raises `ValueError` with what it expects."""
    expected = (
        f'a JSON object with an address for each of up to {TOPICS_MAX} topics: {{"/a": "0x…"}}'
    )
    with suppress(ValueError, TypeError, AttributeError):
        given = parse_json(value)
        if isinstance(given, dict) and 0 < len(given) <= TOPICS_MAX:
            return tuple((x, from_hex(y, c.ADDRESS_BYTES)) for x, y in given.items())
    raise ValueError(expected)


def _owners(option: str, value: str) -> dict[str, object]:
    try:
        return {"owners": parse_owners(value)}
    except ValueError as expected:
        raise _wrong(option, value, str(expected)) from None


def _json(option: str, value: str, expected: str) -> object:
    try:
        return parse_json(value)
    except ValueError:
        raise _wrong(option, value, expected) from None


def _wrong(option: str, value: str, expected: str) -> ArchiveArgumentError:
    shown = without_secret_forms(value[:PATH_CHARS_MAX])[:80]
    return ArchiveArgumentError(
        f"{option}={shown!r} cannot be used", where="source luxrelay", hint=f"give {expected}"
    )


_TABLE: Final = (
    ("relays", _relays),
    ("namespaces", _namespaces),
    ("subscribe", _topics),
    ("subscribePattern", _patterns),
    ("failOnUnknown", _Flag("fail_on_unknown")),
    ("startingOffsets", _starting),
    ("startingTimestamp", _timestamp),
    ("endingOffsets", _ending),
    ("endingTimestamp", _timestamp),
    ("waitForResolved", _Flag("wait_for_resolved")),
    ("members", _members),
    ("rows", _ChoiceOption("rows", ("raw", *_VERIFIED))),
    ("boundNetwork", _network),
    ("owners", _owners),
    ("keyFile", _key_file),
    ("includeRefused", _Flag("include_refused")),
    ("maxRowsPerTrigger", _Number("rows_max", ROWS_MAX)),
    ("maxBytesPerTrigger", _size),
    ("readMode", _ChoiceOption("read_mode", ("all", "any"))),
    ("heads", _ChoiceOption("heads", ("contiguous", "latest"))),
    ("holePatienceMs", _Number("hole_patience_ms", PATIENCE_MAX_MS)),
    ("failOnDataLoss", _Flag("fail_on_data_loss")),
    ("passErasures", _Flag("pass_erasures")),
    ("numPartitions", _Number("partitions", PARTITIONS_MAX)),
    ("timeoutMs", _Number("timeout_ms", TIMEOUT_MAX_MS, TIMEOUT_MIN_MS)),
    ("outageTimeoutMs", _Number("outage_ms", OUTAGE_MAX_MS, 0)),
    ("timeType", _ChoiceOption("time_type", ("bigint", "timestamp"))),
    ("tlsCa", _PathText("tls_ca")),
    ("tlsCertificate", _PathText("tls_certificate")),
    ("tlsKey", _PathText("tls_key")),
    ("tokenFile", _PathText("token_file")),
    ("tokenVariable", _PathText("token_variable", "the name of a variable")),
    ("tokenInClear", _Flag("token_in_clear")),
    ("faultRows", _Flag("fault_rows")),
    ("sidecar", _Flag("sidecar")),
    ("lateColumn", _Flag("late")),
    ("packIdColumn", _Flag("pack_id")),
    ("comparePayloads", _Flag("compare_payloads")),
    ("handoff", _Flag("handoff")),
    ("topicColumn", _Flag("topic_column")),
    ("excerptColumn", _Flag("excerpt_column")),
    ("includeAttributes", _Flag("include_attributes")),
    ("includeKey", _Flag("include_key")),
    ("uniqueIds", _unique_ids),
    ("idWindowMs", _Number("id_window_ms", 2_592_000_000, 1_000)),
    ("deliver", _ChoiceOption("deliver", DELIVERIES)),
)
_PARSERS: Final = {option.lower(): (option, parser) for option, parser in _TABLE}
