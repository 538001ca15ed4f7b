"""The root of an archive: a local path or ``s3://bucket/prefix``, and the few small files below it.

Three programs reach a bucket: Spark writes the tables, delta-rs reads them, and obstore handles
marker and lease. Each takes endpoint and credentials from the environment of its own process
(`spark.aws`), so an `S3Path` holds no secret and may be pickled. Failures of the object store are
raised as `OSError`, like those of a disk.
"""

import os
import re
import shutil
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import lru_cache
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

from luxrelay.base.os import files, fs
from luxrelay.errors import ArchiveArgumentError, ArchiveError
from luxrelay.spark import aws
from luxrelay.spark.secrets import without_secrets

if TYPE_CHECKING:
    from obstore.store import BackoffConfig, S3Config, S3Store

REQUEST_S: Final = 10
"""Longest request for a small object or a listing, seconds; it is retried for twice as long."""
WRITE_ATTEMPTS: Final = 3
"""Attempts of a conditional write, while it fails without being stored."""
_TEAM_MODE: Final = 0o644
"""Tables are meant to be shared by a team, so the files that describe them are readable too."""
_S3: Final = re.compile(r"s3a?://([a-z0-9][a-z0-9.-]{1,61}[a-z0-9])((?:/\w[\w.=-]*)*)/?", re.ASCII)
_OVERLOADED: Final = re.compile(r"SlowDown|Internal ?(Server )?Error|Service ?Unavailable")
_ERROR_CHARS: Final = 300


@dataclass(frozen=True, slots=True)
class S3Path:
    """An object, or a prefix of objects, in a bucket."""

    bucket: str
    """Name of the bucket."""
    key: str = ""
    """The key prefix, without a slash at either end; empty for the whole bucket."""

    def __truediv__(self, name: str) -> S3Path:
        return S3Path(self.bucket, f"{self.key}/{name}".lstrip("/"))

    def __str__(self) -> str:
        return f"s3://{self.bucket}/{self.key}".rstrip("/")

    @property
    def name(self) -> str:
        """The last part."""
        return str(self).rpartition("/")[2]

    def get(self) -> tuple[bytes, str]:
        """Return the object and its entity tag.

        Raises:
            FileNotFoundError: there is none.

        """
        with _bucket(self) as store:
            found = store.get(self.key)
            tag = found.meta["e_tag"] or ""
            return bytes(found.bytes()), tag

    def put_if(self, data: bytes, tag: str | None) -> str:
        """Write the object if it still has ``tag``, or for None is absent; return its new tag.

        A failure may be a lost answer, or the client's own retry that met the stored object. So the
        object is read back, and ``data`` must be what no other writer would write.

        Raises:
            FileExistsError: somebody else has written it.

        """
        for _ in range(WRITE_ATTEMPTS):
            try:
                with _bucket(self) as store:
                    done = store.put(
                        self.key, data, mode="create" if tag is None else {"e_tag": tag}
                    )
                    return done["e_tag"] or ""
            except OSError as error:
                failure = error
            found, current = None, None
            with suppress(FileNotFoundError):
                found, current = self.get()
            if found == data and current is not None:
                return current
            if isinstance(failure, FileExistsError) and current != tag:
                break
        raise failure

    def read_bytes(self) -> bytes:
        """Return the object, as `get` does."""
        return self.get()[0]

    def unlink(self) -> None:
        """Remove the object."""
        with _bucket(self) as store:
            store.delete(self.key)


Location = Path | S3Path
"""A file or folder of an archive."""
Root = Path | S3Path | str
"""How a caller names an archive: a path, or ``s3://bucket/prefix`` as text."""


def locate(root: Root) -> Location:
    """Return where an archive lies; ``s3a://`` is taken for ``s3://``.

    Raises:
        ArchiveArgumentError: it is a URI of another scheme, or names no bucket.

    """
    if isinstance(root, S3Path):
        return root
    if isinstance(root, str) and root.startswith(("s3://", "s3a://")):
        if found := _S3.fullmatch(root):
            return S3Path(found[1], found[2].lstrip("/"))
        raise ArchiveArgumentError(
            "this is not a bucket with a prefix",
            where=without_secrets(root),
            hint="write s3://bucket/prefix, with letters, digits and _ . = - in the prefix",
        )
    if fault := files.uri_fault(root):
        hint = "an archive may also be at s3://bucket/prefix, given as text and not as a Path"
        raise ArchiveArgumentError(fault, where=without_secrets(str(root)), hint=hint)
    return Path(root)


def names_in(folder: Location) -> set[str]:
    """Return the names of the files and folders in a folder; none when it is absent."""
    if isinstance(folder, Path):
        return {entry.name for entry in folder.iterdir()} if fs.is_dir(folder) else set()
    with _bucket(folder) as store:
        found = store.list_with_delimiter(folder.key or None)
    paths = [*found["common_prefixes"], *(each["path"] for each in found["objects"])]
    return {path.rpartition("/")[2] for path in paths if path != folder.key}


def files_below(folder: Location) -> Iterator[str]:
    """Yield the paths of all files below a folder, relative to it; lists as far as is asked."""
    if isinstance(folder, Path):
        for inner, _, names in os.walk(folder):
            yield from (Path(inner, name).relative_to(folder).as_posix() for name in names)
        return
    with _bucket(folder) as store:
        for page in store.list(folder.key):
            paths = (each["path"].removeprefix(folder.key).lstrip("/") for each in page)
            yield from filter(None, paths)


def modified_below(folder: Location) -> dict[str, float]:
    """Return the paths of `files_below`, each with its last change by the storage's own clock."""
    times = {}
    if isinstance(folder, Path):
        for path in files_below(folder):
            with suppress(FileNotFoundError):  # another program's temporary file
                times[path] = (folder / path).lstat().st_mtime
        return times
    with _bucket(folder) as store:
        for each in chain.from_iterable(store.list(folder.key)):
            if path := each["path"].removeprefix(folder.key).lstrip("/"):
                times[path] = each["last_modified"].timestamp()
    return times


def make_folder(folder: Path) -> None:
    """Make a folder and its parents durably, unless they exist."""
    if not fs.is_dir(folder):
        make_folder(folder.parent)
        folder.mkdir(exist_ok=True)
        files.sync_folder(folder.parent)


def write_whole(file: Location, content: str | bytes) -> None:
    """Write a file that is there whole, durably, or as it was before; makes its folder."""
    data = content.encode() if isinstance(content, str) else content
    if isinstance(file, Path):
        make_folder(file.parent)
        files.write_whole(file, data, mode=_TEAM_MODE)
        return
    with _bucket(file) as store:
        store.put(file.key, data)


def remove_files(folder: Location, paths: Iterable[str]) -> None:
    """Durably remove those of some files below a folder that exist; on S3, 1,000 a request."""
    if isinstance(folder, Path):
        changed = set()
        for path in paths:
            with suppress(FileNotFoundError):
                (folder / path).unlink()
                changed.add((folder / path).parent)
        for each in changed:
            files.sync_folder(each)
    elif keys := [(folder / path).key for path in paths]:
        with _bucket(folder) as store:
            store.delete(keys)


def remove_folder(folder: Location) -> None:
    """Durably remove a folder with all that is in it, if there is one."""
    if isinstance(folder, S3Path):
        remove_files(folder, files_below(folder))
    elif fs.exists(folder):
        shutil.rmtree(folder)
        files.sync_folder(folder.parent)


def remedy(place: Location, error: Exception) -> str:
    """Return what to do when the disk or the object store has failed."""
    if isinstance(place, Path):
        return "run it again when the disk has free space and the folder can be read and written"
    if _OVERLOADED.search(str(error)):
        return "the object store is overloaded or failing; run it again later"
    return (
        "check that the object store answers, and the bucket, AWS_ENDPOINT_URL, AWS_REGION and the "
        "credentials, or the AWS profile"
    )


def spark_path(place: Location) -> str:
    """Return a location as Spark names it."""
    return str(place.resolve()) if isinstance(place, Path) else "s3a" + str(place)[2:]


def spark_pattern(file: Location) -> str:
    """Return the pattern that matches only this file; Spark's readers take a path for a pattern."""
    return re.sub(r"([*?{}\[\]])", r"\\\1", spark_path(file))


def delta_options(place: Location) -> dict[str, str] | None:
    """Return the storage options of delta-rs for a location."""
    if isinstance(place, Path):
        return None
    own = {"aws_conditional_put": "etag", "allow_http": str(aws.in_clear(os.environ)).lower()}
    return aws.client_settings(os.environ) | own


def s3a_settings(environ: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return the S3A settings with which Spark reaches the same server as this process."""
    settings = {
        # Each JVM asks its own environment. Spark would copy the driver's keys into every job.
        "aws.credentials.provider": "software.amazon.awssdk.auth.credentials"
        ".DefaultCredentialsProvider",
        "access.key": "",
        "secret.key": "",
        "session.token": "",
        "input.stream.type": "classic",  # the other kind wants the SDK's native client
        "fast.upload.buffer": "bytebuffer",
    }
    # This session may never use S3. If it does, opening the archive reports the same error first.
    with suppress(ArchiveArgumentError):
        if region := aws.region(environ):
            settings["endpoint.region"] = region
        if endpoint := aws.endpoint(environ):
            settings |= {"endpoint": endpoint, "path.style.access": "true"}
    return [(f"spark.hadoop.fs.s3a.{name}", value) for name, value in settings.items()]


@contextmanager
def _bucket(path: S3Path) -> Iterator[S3Store]:
    try:
        from obstore import exceptions  # noqa: PLC0415  # with the extra only
    except ImportError:
        raise ArchiveError(
            "Python package obstore is not installed", hint="pip install 'luxrelay[delta]'"
        ) from None
    settings = frozenset(aws.client_settings(os.environ).items())
    try:
        yield _client(path.bucket, settings, in_clear=aws.in_clear(os.environ))
    except exceptions.AlreadyExistsError, exceptions.PreconditionError:
        raise FileExistsError(0, "another process has written it", str(path)) from None
    except (FileNotFoundError, exceptions.BaseError) as error:
        text = " ".join(without_secrets(str(error)).partition("\n\nDebug source")[0].split())
        if code := re.search(r"<Code>(\w+)</Code>", text):
            text = f"the object store answers {code[1]}"
        absent = isinstance(error, FileNotFoundError) and "NoSuchBucket" not in text
        raise (FileNotFoundError if absent else OSError)(
            0, text[:_ERROR_CHARS], str(path)
        ) from None


@lru_cache(maxsize=8)
def _client(bucket: str, settings: frozenset[tuple[str, str]], *, in_clear: bool) -> S3Store:
    from obstore.store import S3Store  # noqa: PLC0415  # with the extra only

    patience = timedelta(seconds=REQUEST_S)
    pauses = {
        "init_backoff": timedelta(seconds=0.1),
        "max_backoff": timedelta(seconds=2),
        "base": 2,
    }
    return S3Store(
        bucket,
        config=cast("S3Config", dict(settings)),
        client_options={"allow_http": in_clear, "timeout": patience},
        # S3 answers SlowDown for seconds while it scales, so time ends the retries, not a count.
        retry_config={
            "max_retries": 200,
            "retry_timeout": 2 * patience,
            "backoff": cast("BackoffConfig", pauses),
        },
    )
