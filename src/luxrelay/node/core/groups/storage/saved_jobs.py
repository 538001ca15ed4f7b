"""The durable form of unfinished jobs: of a lane's by sequence, and of a pack's by index."""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import ContentId
from luxrelay.bus.model.groups import WAIT_MS_MAX
from luxrelay.node.core.groups.jobs.records import GroupJob, PackOfJobs
from luxrelay.node.core.groups.values import SavedJob, SavedPack

ERROR_MARK: Final = '"dead": [['
"""The JSON of jobs has an error text only behind these characters; see `states_json`."""
_RUN_MAX: Final = 65_536
"""A longer run of jobs is damage."""


def save_jobs(
    jobs: Iterable[GroupJob], attempts: dict[int, int], states: dict[int, SavedJob], epoch_ms: int
) -> None:
    """Add the jobs that have failed or wait to two tables; see `OpenJobs` for ``epoch_ms``."""
    for job in jobs:
        key = job.seq if job.record is None else job.record
        if job.attempts:
            attempts[key] = job.attempts
        if (due_ms := job.retry_ms(epoch_ms)) or job.attempts:
            dead = (job.reason, job.error) if job.reason else ("", "")
            states[key] = SavedJob(due_ms, job.suspect, *dead)


def restore_job(
    job: GroupJob, attempts: int, state: SavedJob | None, now: float, epoch_ms: int
) -> None:
    """Give a job what `save_jobs` has saved of it."""
    job.attempts = attempts
    if state is None:
        job.suspect = attempts > 0
        return
    due_ms, job.suspect, job.reason, job.error = state
    if due_ms:  # the wall clock may have been set back
        job.due = min((due_ms - epoch_ms) / 1000, now + WAIT_MS_MAX / 1000)


def saved_pack(job: GroupJob, pack: PackOfJobs, epoch_ms: int) -> SavedPack:
    """Return the durable form of a job's records."""
    attempts, states = dict(pack.attempts), dict(pack.states)
    save_jobs(pack.made, attempts, states, epoch_ms)
    return SavedPack(job.seq, job.content_id, pack.unfinished, attempts, states)


def states_json(states: Mapping[int, SavedJob]) -> dict[str, list[list[Any]]]:
    """Return states as JSON; equal neighbours are one run."""
    runs: list[list[Any]] = []
    last, before = -1, None
    for key, job in states.items():
        if key == last + 1 and (job is before or job == before):
            runs[-1][1] = key
        else:
            runs.append([key, key, job[:2]])
        last, before = key, job
    return {
        "jobs": runs,
        "dead": [[key, x.reason, x.error] for key, x in states.items() if x.reason],
    }


def states_of(value: Mapping[str, Any]) -> dict[int, SavedJob]:
    """Parse `states_json`; a malformed value raises the built-in error that it causes."""
    dead = {int(key): (str(reason), str(error)) for key, reason, error in value.get("dead", ())}
    return {
        key: SavedJob(int(due_ms), bool(suspect), *dead.get(key, ("", "")))
        for first, last, (due_ms, *_, suspect) in value.get(
            "jobs", ()
        )  # 0.9.0 has a holder between
        for key in range(first, last + 1)[:_RUN_MAX]
    }


def pack_json(pack: SavedPack) -> list[Any]:
    """Return a pack as JSON."""
    more = {"attempts": list(pack.attempts.items()), **states_json(pack.states)}
    given = {name: value for name, value in more.items() if value}
    return [pack.seq, pack.content_id.hex(), f"{pack.unfinished:x}", given]


def pack_of(value: Any) -> SavedPack:
    """Parse `pack_json`; raises as `states_of` does."""
    seq, digits, unfinished, more = value
    attempts = {int(index): int(count) for index, count in more.get("attempts", ())}
    content_id = ContentId(from_hex(digits))
    return SavedPack(int(seq), content_id, int(unfinished, 16), attempts, states_of(more))
