"""The faults that every workload meets.

One ends before the next begins, and the operator in it follows the manual: a relay that has lost
data is ready again before another is harmed. So ``replicas=2`` must lose nothing.
"""

import shutil
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from .clients import Client
from .relays import Relay, StuckError, wait_for
from .workload import Fault, Run

_DETECTION_S = 6.0
"""How long the background check gets; it finds nothing if the bit was in no block that is used."""


def _relay(run: Run) -> tuple[int, Relay]:
    site = run.rng.randrange(3)
    return site, run.cluster.relays[site]


def _last(run: Run, longest_s: float = 7.0) -> None:
    time.sleep(run.rng.uniform(0.5, longest_s))


def _kill(run: Run, relay: Relay) -> None:
    run.note("kill", relay=relay.name)
    relay.end()


def bring_back(run: Run, relay: Relay) -> None:
    run.note("start", relay=relay.name)
    relay.launch()
    relay.wait_ready()
    run.note("ready", relay=relay.name)


@contextmanager
def _cut(run: Run, *sites: int) -> Iterator[None]:
    links, silently = run.cluster.links(*sites), run.rng.random() < 0.5
    run.note("cut", sites=[each + 1 for each in sites], silently=silently)
    for link in links:
        link.cut(silently=silently)
    with run.outage(each for each in run.clients if (each.site,) == sites):
        yield
    run.note("heal")
    for link in links:
        link.heal()


def kill(run: Run) -> None:
    _, relay = _relay(run)
    _kill(run, relay)
    _last(run)
    bring_back(run, relay)


def pause(run: Run) -> None:
    _, relay = _relay(run)
    run.note("pause", relay=relay.name)
    relay.send_signal(signal.SIGSTOP)
    _last(run, 9.0)
    run.note("resume", relay=relay.name)
    relay.send_signal(signal.SIGCONT)
    relay.wait_ready()


def stop_as_planned(run: Run, relay: Relay, *, ask: bool = True) -> None:
    """Stop a relay as for an upgrade."""
    if ask:
        asked = f"the consent to stop {relay.name}"
        wait_for(lambda: relay.command("cluster", "can-stop").returncode == 0, asked)
    run.note("stop", relay=relay.name)
    if code := relay.end(signal.SIGTERM):
        raise StuckError(f"{relay.name} has stopped with exit code {code}")


def upgrade(run: Run) -> None:
    """Take each running relay from the last release to today's, with its files as they are."""
    run.wait_for_progress()
    for relay in run.cluster.relays:
        if not relay.runs:
            relay.source = None
            continue
        run.note("fault", name="upgrade")
        # Only a cluster of three has two disks for a receipt meanwhile.
        is_spare = len(relay.peers()) > 1
        with run.outage(() if is_spare else run.clients):
            stop_as_planned(run, relay, ask=is_spare)
            relay.source = None
            bring_back(run, relay)
        run.wait_for_progress()


def restart(run: Run) -> None:
    _, relay = _relay(run)
    stop_as_planned(run, relay)
    _last(run, 2.0)
    bring_back(run, relay)


def wipe(run: Run) -> None:
    _, relay = _relay(run)
    _kill(run, relay)
    run.note("wipe", relay=relay.name)
    relay.wipe()
    _last(run, 4.0)
    bring_back(run, relay)


def old_disk(run: Run) -> None:
    """A relay comes back with a snapshot of its disk from some seconds before."""
    _, relay = _relay(run)
    copy = relay.data.with_name("snapshot")
    run.note("snapshot", relay=relay.name)
    relay.send_signal(signal.SIGSTOP)
    time.sleep(0.1)  # a thread may be inside a system call
    shutil.copytree(relay.data, copy)
    relay.send_signal(signal.SIGCONT)
    _last(run, 5.0)
    _kill(run, relay)
    relay.wipe()
    copy.rename(relay.data)
    bring_back(run, relay)


def flip(run: Run) -> None:
    """One bit of a file of the database changes, and the operator repairs what is reported."""
    _, relay = _relay(run)
    _kill(run, relay)
    place, bit = run.rng.random(), run.rng.randrange(8)
    patterns = run.rng.choice((["*.sst", "*.blob"], ["*.log"], ["MANIFEST-*"]))
    files = [each for name in patterns for each in (relay.data / "store").rglob(name)]
    if files := [each for each in files if each.stat().st_size]:
        file = max(files, key=lambda each: each.stat().st_size)
        content = bytearray(file.read_bytes())
        content[int(place * len(content))] ^= 1 << bit
        file.write_bytes(content)
        run.note("flip", relay=relay.name, file=file.name, at=round(place, 3))
    relay.launch()
    wait_for(lambda: not relay.runs or relay.health()[0], f"the start of {relay.name}")
    with suppress(StuckError):
        wait_for(lambda: not relay.runs or relay.is_damaged(), "damage", _DETECTION_S)
    repair_if_damaged(run, relay)


def repair_if_damaged(run: Run, relay: Relay) -> None:
    wait_for(
        lambda: not relay.runs or relay.is_damaged() or relay.health()[0] == 200,
        f"{relay.name} being ready or damaged",
    )
    if not relay.runs or relay.is_damaged():
        run.note("repair", relay=relay.name, running=relay.runs)
        if (done := relay.command("node", "repair")).returncode:
            raise StuckError(f"the repair of {relay.name} has failed: {done.stderr[-600:]}")
        if not relay.runs:
            relay.launch()
    relay.wait_ready()


def isolate(run: Run) -> None:
    """A site, with its clients, loses the network."""
    with _cut(run, _relay(run)[0]):
        _last(run)


def link(run: Run) -> None:
    site, _ = _relay(run)
    with _cut(run, site, (site + 1) % 3):
        _last(run)


def flap(run: Run) -> None:
    """The connections between two relays end several times, also while their link resumes."""
    site, _ = _relay(run)
    for _ in range(run.rng.randint(3, 6)):
        with _cut(run, site, (site + 1) % 3):
            time.sleep(run.rng.uniform(0.05, 0.5))
        time.sleep(run.rng.uniform(0.2, 2.0))


def restart_client(run: Run, client: Client, site: int, *, loses_files: bool = False) -> None:
    client.kill()
    if loses_files := loses_files and client.settings.get("may_lose_files", False):
        client.lose_files()
    run.note("restart", client=client.name, site=site + 1, without_files=loses_files)
    client.site = site
    client.start()


def client(run: Run) -> None:
    chosen = run.rng.choice(run.clients)
    restart_client(run, chosen, run.rng.randrange(3), loses_files=run.rng.random() < 0.3)
    _last(run, 2.0)


def machine(run: Run, *, loses_files: bool = False) -> None:
    """A site loses the network and then dies, and its applications start again at the others."""
    writers = [each for each in run.clients if each.settings.get("may_lose_files")]
    site = run.rng.choice(writers or run.clients).site
    relay, there = run.cluster.relays[site], [each for each in run.clients if each.site == site]
    if guest := run.rng.choice([None, *(each for each in run.clients if each.site != site)]):
        there.append(guest)
    for each in there:  # a client that has failed over does not return to its own relay
        restart_client(run, each, site)
    wait_for(lambda: all(x.events(last_run=True) or not x.runs for x in there), "their start")
    _last(run, 1.5)
    with _cut(run, site):
        _last(run, 1.5)
        for each in there:
            each.kill()
        _kill(run, relay)
        for each in run.cluster.links(site):
            each.reset()  # or they would deliver what the dead have sent
    for each in there:
        restart_client(run, each, (site + run.rng.choice((1, 2))) % 3, loses_files=loses_files)
    time.sleep(2)
    _last(run, 6.0)
    bring_back(run, relay)


def lost_files(run: Run) -> None:
    """The same, and the applications have nothing left but their keys."""
    machine(run, loses_files=True)


FAULTS: dict[str, Fault] = {
    each.__name__.replace("_", "-"): each
    for each in (
        kill, pause, restart, wipe, old_disk, flip, isolate, link, flap, client, machine,
        lost_files,
    )
}  # fmt: skip
