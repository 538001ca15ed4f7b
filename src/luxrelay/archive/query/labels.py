"""The names that a report shows beside the ids of namespaces and senders."""

from collections.abc import Collection

from luxrelay.archive.rows.schema import MESSAGES, PEOPLE, TOPICS
from luxrelay.archive.tables.delta import all_rows, is_in, table_batches
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.bus import topic_namespace
from luxrelay.errors import BusArgumentError


def sender_labels(folder: ArchiveFolder) -> dict[str, str]:
    """Return the names of people by address, as hex."""
    return {row["sender_address"].hex(): row["name"] for row in all_rows(folder, PEOPLE)}


def namespace_labels(folder: ArchiveFolder, namespaces: Collection[bytes]) -> dict[str, str]:
    """Return topic and owner of those namespaces for which one is known, by id as hex."""
    topics, people = _topics(folder), sender_labels(folder)
    labels = {name.hex(): topics[name] for name in namespaces if name in topics}
    others = {name for name in namespaces if name not in topics}
    if not others or not (topics or people):
        return labels
    for lane, (parent, owner) in _lanes(folder, others).items():
        person = people.get(owner.hex()) if owner else None
        if parts := [part for part in (topics.get(parent), person and f"lane of {person}") if part]:
            labels[lane.hex()] = ", ".join(parts)
    return labels


def _topics(folder: ArchiveFolder) -> dict[bytes, str]:
    """Return topics by the id that their name gives; an id in the table could be anything."""
    topics: dict[bytes, str] = {}
    for row in all_rows(folder, TOPICS):
        try:
            topics[topic_namespace(row["topic"])] = row["topic"]
        except BusArgumentError:
            continue
    return topics


def _lanes(folder: ArchiveFolder, names: set[bytes]) -> dict[bytes, tuple[bytes, bytes | None]]:
    """Return parent and owner of the lanes among ``names``; ingest has checked their derivation."""
    columns = ["namespace_id", "parent_id", "sender_address"]
    lanes: dict[bytes, tuple[bytes, bytes | None]] = {}
    for batch in table_batches(folder, MESSAGES, columns, is_in(MESSAGES, "namespace_id", names)):
        for name, parent, owner in zip(*(batch[x].to_pylist() for x in columns), strict=True):
            if parent not in {None, name}:
                lanes[name] = parent, owner
        if len(lanes) == len(names):
            break
    return lanes
