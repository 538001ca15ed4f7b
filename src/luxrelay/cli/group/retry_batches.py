"""Publishes the retries of dead letters in batches, and records those that are stored."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import anyio
from anyio.abc import TaskStatus

from luxrelay.cli.group.retried import PublishedLetter, RetryRecord
from luxrelay.client.client import AsyncClient, Client
from luxrelay.errors import LuxRelayError

LETTERS_MAX: Final = 512
"""The most dead letters in a batch; a killed command repeats at most that many retries."""
_BYTES_MAX: Final = 4 * 1024 * 1024
"""Well within the client's queue, so that no retry waits for room and is overtaken."""


class Retry(NamedTuple):
    """A job that is to run again."""

    letters: Sequence[PublishedLetter]
    blob: bytes
    is_withheld: bool
    """Partners do not get it, so it needs a key whose lane they do not read."""


def in_batches(retries: Iterable[Retry]) -> Iterator[list[Retry]]:
    """Yield the retries in order, as many at a time as may be in flight."""
    batch: list[Retry] = []
    letters = size_bytes = 0
    for each in retries:
        batch.append(each)
        letters += len(each.letters)
        size_bytes += len(each.blob)
        if letters >= LETTERS_MAX or size_bytes >= _BYTES_MAX:
            yield batch
            batch = []
            letters = size_bytes = 0
    if batch:
        yield batch


def publish_retries(
    client: Client, topic: str, batch: Sequence[Retry], record: RetryRecord
) -> None:
    """Publish a batch in order; raise its first error once the stored retries are recorded."""
    stored: list[PublishedLetter] = []
    try:
        client._call(_publish, client._inner, topic, batch, stored)  # noqa: SLF001
    finally:
        # Only now, so that a crash repeats a retry and loses none.
        if stored:
            record.add(stored)


async def _publish(
    client: AsyncClient, topic: str, batch: Sequence[Retry], stored: list[PublishedLetter]
) -> None:
    errors: list[LuxRelayError] = []

    async def publish(retry: Retry, task_status: TaskStatus[None]) -> None:
        task_status.started()
        try:
            await client._publish_blob(topic, retry.blob)  # noqa: SLF001
        except LuxRelayError as error:
            errors.append(error)
        else:
            stored.extend(retry.letters)

    async with anyio.create_task_group() as tasks:
        for each in batch:
            await tasks.start(publish, each)  # it has queued its retry when this returns
    if errors:
        raise errors[0]
