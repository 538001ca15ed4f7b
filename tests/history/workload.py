"""What a workload is given, and what it has to provide."""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import ClassVar

from .clients import Client
from .events import Event, Finding
from .progress import Outage, Wait
from .relays import Cluster


@dataclass
class Run:
    """One seed at work. The seed fixes the faults and the payloads, not the timing."""

    seed: int
    folder: Path
    cluster: Cluster
    rng: Random
    without: Sequence[str] = ()
    """The defences that are taken out."""
    clients: list[Client] = field(default_factory=list)
    workloads: dict[str, Workload] = field(default_factory=dict)
    began: float = field(default_factory=time.monotonic)
    echo: bool = False
    turnover: int = 100
    """How many times ``lanes_max`` of lanes pass through a long life."""
    _steps: list[Event] = field(default_factory=list)
    _outages: list[Outage] = field(default_factory=list)

    def add_client(self, name: str, command: Sequence[str], site: int, **settings) -> Client:
        """Start an application; from now on faults may hit it."""
        client = Client(name, command, self.cluster, self.folder, site, seed=self.seed, **settings)
        self.clients.append(client)
        client.start()
        return client

    def note(self, kind: str, **fields) -> None:
        """Record a step of a fault."""
        self._steps.append(step := Event(time.monotonic(), "faults", 0, kind, fields))
        if self.echo:
            print(step.line(self.began), flush=True)

    @contextmanager
    def outage(self, clients: Iterable[Client]) -> Iterator[Outage]:
        """Expect no progress of these clients meanwhile; their waits count from the end."""
        self._outages.append(outage := Outage({each.name for each in clients}, time.monotonic()))
        yield outage
        outage.ended = time.monotonic()

    def wait_for_progress(self) -> None:
        """Return when the clients have got what is due in a moment, or their bound has passed."""
        time.sleep(2)  # so that each is asked for something new
        began = time.monotonic()
        for each in self.workloads.values():
            while time.monotonic() < began + each.bound_s + 1 and any(
                wait.since.at < began and not wait.until for wait in each.waits(self.history())
            ):
                time.sleep(1)

    def outages(self) -> list[Outage]:
        """Return those of `outage`, and the times in which a client did not run."""
        return [*self._outages, *(each for client in self.clients for each in client.outages)]

    def history(self) -> list[Event]:
        """Return all events so far, in order of time."""
        told = (event for client in self.clients for event in client.events())
        return sorted((*self._steps, *told), key=lambda each: each.at)


Fault = Callable[[Run], None]
"""Does harm and undoes it; when it returns, all relays are ready and all clients run."""


class Workload:
    """Applications, and the promises made to them. The methods are called in this order."""

    topics: ClassVar[Sequence[str]] = ()
    patterns: ClassVar[Sequence[str]] = ()
    """What the relays carry for it."""
    network: ClassVar[type] = Cluster
    """Makes its relays; a workload with another runs alone."""
    common_faults: ClassVar[bool] = True
    """False if its promises are made for its own faults only."""
    bound_s: ClassVar[float] = 30
    """The longest that any of its `waits` may last."""
    tls: ClassVar[bool] = False
    """Whether the relays have certificates."""
    meets_every_fault: ClassVar[bool] = False
    """Whether a round of faults is finished although their time is over."""

    def __init__(self, run: Run) -> None:
        """Change the relays' configurations; none runs yet."""
        self.run = run

    def start(self) -> None:
        """Start the applications, and wait until they work."""

    def faults(self) -> Mapping[str, Fault]:
        """Return faults of its own, which are drawn beside the common ones."""
        return {}

    def wants_faults(self) -> bool:
        """Return whether faults go on beyond their time; it may first wait for progress."""
        return False

    def stop(self) -> None:
        """Produce nothing more; the faults are over."""

    def findings(self) -> list[Finding]:
        """Return the broken promises. It is asked again until there are none, or for too long."""
        raise NotImplementedError

    def verdicts(self, history: Sequence[Event]) -> Iterable[Finding]:  # noqa: ARG002
        """Return the broken promises that no waiting can make true; it is asked once."""
        return ()

    def provoked_gaps(self, history: Sequence[Event]) -> Iterable[Event]:  # noqa: ARG002
        """Return the gaps that the workload itself has caused, and no fault."""
        return ()

    def waits(self, history: Sequence[Event]) -> Iterable[Wait]:  # noqa: ARG002
        """Return what was due to its clients so far; it may be asked at any time."""
        return ()

    def summary(self) -> str:
        """Return the numbers of a run, in a line."""
        raise NotImplementedError

    def close(self) -> None:
        """End what it has started beside its clients; it is called after any failure too."""
