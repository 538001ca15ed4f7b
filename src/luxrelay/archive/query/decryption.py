"""The records of an encrypted topic in clear text, from the archive alone."""

# Public signatures name types that are not imported at run time, and `inspect` would evaluate them.
from __future__ import annotations

import logging
import os
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Final

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.archive.keyrings import saved_versions
from luxrelay.archive.rows.schema import MESSAGES
from luxrelay.archive.tables.commits import read_table
from luxrelay.archive.tables.folder import open_folder
from luxrelay.archive.tables.root import Root
from luxrelay.archive.tables.snapshot import TableSnapshot
from luxrelay.bus import topic_namespace
from luxrelay.bus.encryption.keyring import Keyring, TopicSecrets
from luxrelay.bus.encryption.records import Decrypted, RecordDecryptor
from luxrelay.bus.encryption.verdict import NamedPolicy
from luxrelay.bus.policies.policy_chain import Version
from luxrelay.errors import ArchiveArgumentError, DecryptionError, PolicyError
from luxrelay.spark.jvm_errors import carried
from luxrelay.spark.key_file import path, read_key
from luxrelay.spark.rows.decryption import Origin, decrypt_message
from luxrelay.spark.rows.fields import ENVELOPE_COLUMNS, KEY_COLUMNS
from luxrelay.spark.rows.records import INDEX, ORDER, REFUSED, opened, records
from luxrelay.spark.rows.schema import MAX_TIMESTAMP_MS, MS_PER_DAY
from luxrelay.spark.source.tasks.columns import for_spark
from luxrelay.spark.source.tasks.messages import MESSAGE_ROWS, decoded
from luxrelay.spark.source.tasks.partitions import RelayPartition, shaped

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession

_COLUMNS: Final = pa.schema([*MESSAGE_ROWS, *ENVELOPE_COLUMNS, INDEX, *KEY_COLUMNS, ORDER, REFUSED])
_READ: Final = (
    "namespace_id", "parent_id", "seq", "timestamp", "content_id", "received_at", "policy_hash",
    "sender_address", "sender_pub_key", "blob", "blob_len", "remainder", "omitted",
)  # fmt: skip


def decrypt_arrow(
    out: Root, topic: str, key_file: Path | str, *, from_ms: int = 0, to_ms: int = MAX_TIMESTAMP_MS
) -> pa.Table:
    """Return the archived records of an encrypted topic in clear text; needs no relay and no Java.

    The columns are those of the Spark source with ``includeAttributes``, ``includeKey`` and
    ``includeRefused``. A record that is damaged, or for a key that the reader was not given, has a
    null payload and the reason in ``refused``. Repeats of an id are kept. The rows have no order.

    Args:
        out: The archive folder.
        topic: The topic's name.
        key_file: A reader's signing key, without a passphrase.
        from_ms: Leave out what was signed earlier.
        to_ms: Leave out what was signed later.

    Raises:
        ArchiveArgumentError: the archive has no keyring of the topic.
        DecryptionError: the key was never listed, or a record is from after its removal.
        KeyFileError: the key file cannot be used.
    """
    job = _Job.of(out, topic, key_file)
    first, last = _days(from_ms, to_ms)
    wanted = (pc.field("parent_id") == job.topic) & (pc.field("timestamp") >= from_ms)
    wanted &= (pc.field("timestamp") <= to_ms) & (pc.field("date") >= first)
    rows = TableSnapshot(open_folder(out)).rows(_READ, wanted & (pc.field("date") <= last))
    return pa.Table.from_batches(job(rows.to_batches()), _COLUMNS)


def decrypt_spark(
    spark: SparkSession,
    out: Root,
    topic: str,
    key_file: Path | str,
    *,
    from_ms: int = 0,
    to_ms: int = MAX_TIMESTAMP_MS,
) -> DataFrame:
    """Return the rows of `decrypt_arrow` as a DataFrame of a Spark with Delta.

    Each task reads ``key_file`` itself, so it must be at the same path on every executor.
    """
    job = _Job.of(out, topic, key_file)
    rows = read_table(spark, open_folder(out), MESSAGES)
    wanted = (rows["parent_id"] == job.topic) & rows["timestamp"].between(from_ms, to_ms)
    wanted &= rows["date"].between(*_days(from_ms, to_ms))
    return rows.where(wanted).select(*_READ).mapInArrow(job, for_spark(_COLUMNS))


def _days(*times_ms: int) -> list[date]:
    bounded = (min(max(each, 0), MAX_TIMESTAMP_MS) for each in times_ms)
    return [date(1970, 1, 1) + timedelta(days=each // MS_PER_DAY) for each in bounded]


@dataclass(frozen=True, slots=True)
class _Job:
    """Turns rows of ``messages`` into records. It is pickled for Spark, and has no secret."""

    name: str
    topic: bytes
    key_file: str
    versions: Sequence[Version]

    @classmethod
    def of(cls, out: Root, name: str, key_file: Path | str) -> _Job:
        try:
            file = path(os.fspath(key_file))
        except (ValueError, TypeError) as expected:
            hint = f"give {expected}" if isinstance(expected, ValueError) else "give a path"
            raise ArchiveArgumentError("key_file cannot be used", hint=hint) from None
        topic = topic_namespace(name)
        if not (versions := saved_versions(open_folder(out), topic)):
            hint = "ingest an encrypted record of it from relays; a plain topic is in `records`"
            raise ArchiveArgumentError("the archive has no keyring of it", where=name, hint=hint)
        return cls(name, topic, file, versions)

    def __call__(self, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        named = RelayPartition((), topics={self.topic: self.name})
        with carried():
            decryption = _ArchiveDecryption(*self._secrets(), self)
            for rows in batches:
                for each in records(opened(decoded(rows)), _COLUMNS.names, decryption):
                    yield shaped(each, _COLUMNS, named)
        if decryption.failures:
            logging.getLogger("luxrelay.archive").warning(
                "%d records of %s do not open, and have a null payload: %s",
                decryption.failures.total(),
                self.name,
                ", ".join(f"{count} {reason}" for reason, count in decryption.failures.items()),
            )

    def _secrets(self) -> tuple[TopicSecrets, set[bytes]]:
        """Return the reader's keys in all versions, and the ids of all keys.

        So a reader keeps what it had before it was removed.
        """
        key = read_key(self.key_file)
        by_id: dict[bytes, bytes] = {}
        known: set[bytes] = set()
        earlier: set[bytes] = set()
        exclusion = "not_listed"
        for version in self.versions:
            with suppress(PolicyError):  # a relay may have made it up
                if keyring := Keyring.of(version.document.policy):
                    own = keyring.unlock(self.topic, key)
                    by_id |= own.by_id
                    known.update(keyring.keys)
                    earlier |= own.earlier
                    exclusion = exclusion if own.exclusion == "not_listed" else own.exclusion
        if not by_id:
            raise DecryptionError.of(exclusion, self.name)
        # Any other key that a listed reader lacks is of a lost version.
        withheld = frozenset((known if exclusion else earlier) - by_id.keys())
        return TopicSecrets(self.topic, by_id, withheld, exclusion), known


class _ArchiveDecryption:
    """The `Decryption` of one topic's rows."""

    has_topics = True

    def __init__(self, secrets: TopicSecrets, key_ids: set[bytes], job: _Job) -> None:
        self._key_ids = key_ids
        self._decryptor = RecordDecryptor(secrets)
        self._name = job.name
        self._policies = {each.record.policy_hash for each in job.versions}
        self.failures = Counter[str]()

    def decrypt(
        self, origin: Origin, payloads: Sequence[bytes], cells: Sequence[bytes]
    ) -> Decrypted:
        clear = decrypt_message(self._decryptor, origin, payloads, cells)
        secrets = self._decryptor.secrets
        # The archive knows no owner, and so no newest version.
        named = NamedPolicy(is_newest=False, is_missing=origin.policy_hash not in self._policies)
        for index, error in clear.failures.items():
            clear.failures[index] = named.verdict(error, payloads[index], secrets, self._key_ids)
        self.failures.update(each.reason for each in clear.failures.values())
        if self.failures["removed"]:
            error = DecryptionError.of("removed", self._name)
            error.hint = (
                f"give from_ms and to_ms; a record that it lacks is dated {origin.timestamp}"
            )
            raise error
        return clear
