"""When the periodic jobs of a standing ingest are due."""

from luxrelay.archive.timers import Timers


def test_a_slow_job_leaves_its_interval_free_and_starves_no_other() -> None:
    """Each takes 25 s; the one with the interval 0 never runs."""
    timers, now, started = Timers({"often": 10, "rare": 30, "off": 0}, 0), 0, []

    while now < 130:
        if job := timers.due(now):
            started.append((now, job))
            timers.done(job, now := now + 25)
        else:
            now += 1

    assert started == [(10, "often"), (35, "rare"), (60, "often"), (90, "rare"), (115, "often")]
    assert Timers({"off": 0}, 0).due(10**9) is None
