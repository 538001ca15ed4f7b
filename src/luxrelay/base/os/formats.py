"""What stored formats share: the version check, and the checksummed lines of append logs."""

from collections.abc import Callable, Iterable, Iterator
from zlib import crc32

from luxrelay.errors import LuxRelayError


def check_version(
    found: object, *, supported: int, name: str, where: object, error: Callable[..., LuxRelayError]
) -> None:
    """Refuse data of a newer version. Call it first: that version may have any other member.

    Args:
        found: The version that the data states.
        supported: The newest version that this release reads.
        name: What users call the data, such as ``the token file``.
        where: Its path, or its path and line.
        error: The reader's error class.

    Raises:
        LuxRelayError: an ``error`` that names both versions, for a newer one.
        ValueError: ``found`` is no version number, so the data is damaged.

    """
    if type(found) is not int or found < 1:
        raise ValueError("the format version is not a positive integer")
    if found > supported:
        raise error(
            f"{name} has format version {found}, and this LuxRelay reads up to {supported}",
            where=str(where),
            hint="upgrade LuxRelay",
        )


def log_seed(snapshot: bytes) -> int:
    """Return where the checksums after a snapshot start, so that lines of an older file fail."""
    return crc32(snapshot)


def log_lines(records: Iterable[bytes], seed: int) -> bytes:
    """Return a line for each record: its CRC-32 in hexadecimal, a space and the record."""
    return b"".join([b"%08x %b\n" % (crc32(each, seed), each) for each in records])


def log_records(lines: Iterable[bytes], seed: int) -> Iterator[bytes]:
    """Yield the records of the lines before the first that fails its checksum."""
    for line in lines:
        if line[:9] != b"%08x " % crc32(line[9:], seed):
            return
        yield line[9:]
