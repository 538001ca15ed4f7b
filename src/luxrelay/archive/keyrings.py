"""The archive's copies of the policies of encrypted topics, which hold those topics' keys.

    <root>/keyrings/<topic>/<digest>    one signed version of the topic's policy

Without them nobody could open the archive once the relays are gone. So a task that meets an
encrypted record saves the versions that relays show, before its batch is committed.

The archive knows no owner, and keeps whatever has a valid signature. That is safe: a forged keyring
opens only records that were made for it, and anybody can make records for the real one too.
"""

import re
from collections.abc import Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.archive.tables.folder import ArchiveFolder, reaching
from luxrelay.archive.tables.root import Location, names_in, write_whole
from luxrelay.bus.encryption.keyring import has_keyring
from luxrelay.bus.encryption.records import ENCRYPTED_MARKER
from luxrelay.bus.policies.policy_chain import Version
from luxrelay.bus.policy import default_policy_hash
from luxrelay.errors import ArchiveError, PolicyError, SyncUnreachableError
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.outage import Outage
from luxrelay.spark.source.relays.owners import unverified_versions

if TYPE_CHECKING:
    from luxrelay.spark.source.task_source import Check

_KEYRINGS: Final = "keyrings"
_TOPIC: Final = re.compile("[0-9a-f]{40}")


def keeping_keyrings(
    folder: ArchiveFolder, relays: SourceOptions, check: Check, batches: Iterable[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    """Check rows on an executor, and save the keyrings of their topics.

    Raises:
        SyncUnreachableError: a record's keyring may be only at a relay that does not answer.
    """
    done: set[tuple[bytes, bytes]] = set()
    for checked in check(batches):
        if new := {x: y for x, y in _encrypted(checked).items() if x not in done}:
            Outage(relays.outage_ms).outlast(partial(_save, folder, relays, new))
            done.update(new)
        yield checked


def _encrypted(checked: pa.RecordBatch) -> dict[tuple[bytes, bytes], set[str]]:
    """Return the relays that have served encrypted records, by topic and policy hash."""
    names = ["parent_id", "policy_hash", "relay"]
    good = pc.equal(checked["code"], 0)
    kinds = pa.table(checked.select(names).filter(good).drop_null()).group_by(names).aggregate([])
    found: dict[tuple[bytes, bytes], set[str]] = {}
    for topic, policy, relay in zip(*(kinds[name].to_pylist() for name in names), strict=True):
        if policy != default_policy_hash(topic):
            found.setdefault((topic, policy), set()).add(relay)
    if not found:  # the usual case, in which no payload is searched
        return found
    # A pack of encrypted records is not compressed.
    marked = pc.match_substring(pc.coalesce(checked["blob"], checked["excerpt"]), ENCRYPTED_MARKER)
    topics = set(checked["parent_id"].filter(pc.and_(good, marked)).to_pylist())
    return {kind: relays for kind, relays in found.items() if kind[0] in topics}


def _save(
    folder: ArchiveFolder, relays: SourceOptions, served: dict[tuple[bytes, bytes], set[str]]
) -> None:
    shown, faults = unverified_versions(relays, {topic for topic, _ in served})
    for (topic, policy), holders in served.items():
        _write(folder, topic, versions := shown.get(topic, []))
        # Whoever stores a record has its version or a later one, which has all earlier keys.
        if holders <= faults.keys() and all(x.record.policy_hash != policy for x in versions):
            relay = min(holders)
            what = f"the keys of an encrypted topic could not be fetched: {faults[relay].what}"
            raise SyncUnreachableError(what, where=relay)


def renew_keyrings(folder: ArchiveFolder, relays: SourceOptions) -> None:
    """Save the later versions of known topics, so that a new reader need not wait for a record."""
    with reaching(folder.path):
        names = filter(_TOPIC.fullmatch, names_in(folder.path / _KEYRINGS))
    if topics := list(map(bytes.fromhex, names)):
        for topic, versions in unverified_versions(relays, topics)[0].items():
            _write(folder, topic, versions)


def _write(folder: ArchiveFolder, topic: bytes, versions: Iterable[Version]) -> None:
    place = _folder_of(folder, topic)
    with reaching(place, "written to"):
        present = names_in(place)
        for name, version in {each.digest.hex(): each for each in versions}.items():
            if name not in present and has_keyring(version.document.policy):
                write_whole(place / name, version.encode())


def saved_versions(folder: ArchiveFolder, topic: bytes) -> list[Version]:
    """Return the saved versions of a topic's policy, the oldest first.

    Raises:
        ArchiveError: ``archive.failed``: a file cannot be read, or is damaged.
    """
    place, versions = _folder_of(folder, topic), []
    with reaching(place):
        for name in (each for each in names_in(place) if not each.startswith(".")):
            try:
                versions.append(Version.decode((place / name).read_bytes()))
            except PolicyError as error:
                what = f"a saved keyring is damaged: {error.what}"
                hint = "restore the file; or delete it, if the folder has a later one"
                where = str(place / name)
                raise ArchiveError(what, where=where, hint=hint, code="archive.failed") from None
    return sorted(versions, key=lambda each: (each.number, each.digest))


def _folder_of(folder: ArchiveFolder, topic: bytes) -> Location:
    return folder.path / _KEYRINGS / topic.hex()
