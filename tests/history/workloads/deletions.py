"""Operators change, delete and erase while a relay is away, restored, wiped, killed or frozen.

Nothing that was deleted or erased is served again, nothing else is lost, and a command changes no
value that it does not name. Each fault gets new operators, who work side by side before it, during
it and after it. `fates` knows what each relay may then serve.
"""

import shutil
import signal
import time
from base64 import b64decode
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import count
from urllib.error import HTTPError

from luxrelay import Client, connect
from luxrelay.bus.records.envelope import unwrap
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.pack import rows_of
from luxrelay.client import Checks
from luxrelay.client.values import Message, decode_records
from luxrelay.errors import ClientRefusedError

from ..events import Event, Finding
from ..fates import LOG, SHORT_MS, TABLE, TABLE_ROUTE, Fate
from ..faults import bring_back, stop_as_planned
from ..operators import PLOTS, Operator, now_ms, settings_at
from ..relays import Relay, StuckError, wait_for
from ..workload import Run, Workload

_EXPIRY_MS = 15_000
"""Long enough for a returning relay to meet its peers while it still has expired messages."""
_AGREEMENT_S = 40
"""How long the relays get to delete and to fetch, once all are ready."""
_COMPARISON_S = 6
"""Longer than the pause between two comparisons of peers, by which deleted messages return."""


class Deletions(Workload):
    """It runs alone, on generated files in which only expiry and comparisons are more frequent."""

    topics = ("/history/1/unchanged",)
    common_faults = False
    meets_every_fault = True

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self._relays = run.cluster.relays
        self._numbers = count()
        self._operators: list[Operator] = []
        self._found: dict[tuple[str, str], Finding] = {}
        """The first case of each promise that each operator has seen broken."""
        for relay in self._relays:
            relay.set("store", expire_interval_ms=_EXPIRY_MS)

    def faults(self):
        events = self._away, self._restore, self._wipe, self._kill, self._freeze
        return {x.__name__.removeprefix("_"): partial(self._cross, x) for x in events}

    def _cross(self, event: Callable[..., AbstractContextManager], run: Run) -> None:
        defaults = settings_at(self._relays[0], self.topics[0])
        numbered = zip(PLOTS, self._numbers, strict=False)
        drawn = {plot: Operator(run, number, plot, defaults) for plot, number in numbered}
        team = [each for plot, each in drawn.items() if plot not in run.without]
        self._operators += team
        relay = run.rng.choice(self._relays)
        _together(team, Operator.begin)
        _together(team, lambda each: each.write_through(relay))
        with event(relay, team):
            _together(team, lambda each: each.take(each.plot.during))
        self._settle(team)
        _together(team, lambda each: each.take(each.plot.after))
        self._settle(team)
        self._look(self._operators, self._relays)

    # The events.

    @contextmanager
    def _without(self, relay: Relay, team: Sequence[Operator]) -> Iterator[None]:
        for each in team:
            each.relays = [other for other in self._relays if other is not relay]
        yield
        for each in team:
            each.relays = self._relays

    @contextmanager
    def _away(self, relay: Relay, team: Sequence[Operator]) -> Iterator[None]:
        """Stop a relay for longer than the short retention."""
        stop_as_planned(self.run, relay, ask=False)
        back_at = time.monotonic() + SHORT_MS / 1000 + 2
        with self._without(relay, team):
            yield
        time.sleep(max(0, back_at - time.monotonic()))
        # It meets one peer before the other, so that they act on a change at different moments.
        site = self._relays.index(relay)
        self.run.note("cut", sites=[site + 1, (site + 1) % 3 + 1], silently=False)
        for link in (links := self.run.cluster.links(site, (site + 1) % 3)):
            link.cut(silently=False)
        bring_back(self.run, relay)
        time.sleep(_COMPARISON_S)
        self.run.note("heal")
        for link in links:
            link.heal()

    @contextmanager
    def _kill(self, relay: Relay, team: Sequence[Operator], *, wipe=False) -> Iterator[None]:
        self.run.note("wipe" if wipe else "kill", relay=relay.name)
        relay.end()
        if wipe:
            relay.wipe()
        with self._without(relay, team):
            yield
        bring_back(self.run, relay)

    def _wipe(self, relay: Relay, team: Sequence[Operator]) -> AbstractContextManager:
        return self._kill(relay, team, wipe=True)

    @contextmanager
    def _freeze(self, relay: Relay, team: Sequence[Operator]) -> Iterator[None]:
        self.run.note("pause", relay=relay.name)
        relay.send_signal(signal.SIGSTOP)
        with self._without(relay, team):
            yield
        self.run.note("resume", relay=relay.name)
        relay.send_signal(signal.SIGCONT)
        relay.wait_ready()

    @contextmanager
    def _restore(self, relay: Relay, team: Sequence[Operator]) -> Iterator[None]:
        """All relays see the steps. One then starts from an older backup, while another is down."""
        stop_as_planned(self.run, relay, ask=False)
        shutil.copytree(relay.data, backup := relay.data.with_name("backup"))
        bring_back(self.run, relay)
        yield
        self._settle(team)
        down, staying = self.run.rng.sample([x for x in self._relays if x is not relay], 2)
        for each in down, relay:
            stop_as_planned(self.run, each, ask=False)
        self.run.note("restore", relay=relay.name)
        relay.wipe()
        backup.rename(relay.data)
        (relay.data / "store" / "luxrelay-original").write_text("")  # as the manual asks
        relay.launch()
        with suppress(StuckError):  # it may wait for the relay that is down
            wait_for(lambda: relay.health()[0] == 200, "its readiness", _AGREEMENT_S)
            self._look(team, [relay])
        time.sleep(_COMPARISON_S)
        self._look(team, [staying])
        bring_back(self.run, down)
        relay.wait_ready()

    # The laws.

    def _settle(self, team: Sequence[Operator]) -> None:
        """Wait until every relay serves all that it must, and nothing that was ordered to go."""
        _together(team, Operator.await_changes)
        deadline, unsettled = time.monotonic() + _AGREEMENT_S, list(team)
        while unsettled:
            operator = unsettled.pop(0)
            operator.fates.age(now_ms())
            found = list(self._judge(operator, self._relays, is_whole=True))
            new = [each for each in found if (operator.name, each.promise) not in self._found]
            if new and time.monotonic() < deadline:
                self._keep(operator, [each for each in new if "never returns" in each.promise])
                unsettled.append(operator)
                time.sleep(1)
                continue
            self._keep(operator, new)
            if not found:
                operator.fates.confirm()

    def _look(self, operators: Sequence[Operator], relays: Sequence[Relay]) -> None:
        """Check that nothing has returned."""
        for each in operators:
            self._keep(each, list(self._judge(each, relays, is_whole=False)))

    def _judge(
        self, operator: Operator, relays: Sequence[Relay], *, is_whole: bool
    ) -> Iterator[Finding]:
        fates = operator.fates
        topics = sorted({each.topic for each in fates.records})
        served = {(x.name, topic): self._served(x, topic) for x in relays for topic in topics}
        # What was ordered to go while they were asked may be in their answers, and what has expired
        # meanwhile may be missing.
        fates.age(now_ms(), may_order=False)
        for (name, topic), routes in served.items():
            yield from fates.judge(name, topic, routes, is_whole=is_whole)

    def _served(self, relay: Relay, topic: str) -> dict[str, set[str]]:
        """Return the names of the records that a new reader gets from one relay, by route."""
        served = {LOG: set(), TABLE: set(), TABLE_ROUTE: set()}
        with Client(connect(relay.gateway, self.run.cluster.token, timeout_s=60)) as client:
            with suppress(ClientRefusedError):  # the relay does not carry it
                cursor = None
                while True:
                    page = client.history(topic, before=cursor)
                    served[LOG].update(_name(each.payload) for each in page)
                    if not (cursor := page.cursor):
                        break
            with suppress(ClientRefusedError), client.table(topic) as table:  # it has none
                served[TABLE].update(_name(each.payload) for each in table.values())
        served[TABLE_ROUTE].update(map(_name, _table_payloads(relay, topic)))
        return served

    def _keep(self, operator: Operator, found: Sequence[Finding]) -> None:
        for each in found:
            self._found.setdefault((operator.name, each.promise), each)

    def stop(self) -> None:
        time.sleep(_COMPARISON_S)
        self._settle(self._operators)

    def findings(self) -> list[Finding]:
        return []

    def verdicts(self, history: Sequence[Event]) -> Iterator[Finding]:
        for operator in self._operators:
            self._keep(operator, operator.found)
        steps = [each for each in history if each.who == "faults"]
        for (name, _), finding in self._found.items():
            first = next(each.at for each in steps if each.fields.get("by") == name)
            story = [x for x in steps if x.at >= first and x.fields.get("by", name) == name]
            yield replace(finding, story=story)

    def summary(self) -> str:
        records = [each for operator in self._operators for each in operator.fates.records]
        logs, tabled = [each.log for each in records], [each.table for each in records]
        return (
            f"{sum(each.steps for each in self._operators)} steps; of {len(records)} records, "
            f"{logs.count(Fate.KEPT)} had to stay in a log and {logs.count(Fate.GONE)} to go, "
            f"{tabled.count(Fate.KEPT)} to stay in a table and {tabled.count(Fate.GONE)} to go"
        )


def _together(team: Sequence[Operator], work: Callable[[Operator], None]) -> None:
    with ThreadPoolExecutor(len(team)) as pool:
        list(pool.map(work, team))


def _name(payload: bytes) -> str:
    return payload.partition(b" ")[0].decode(errors="replace")


def _table_payloads(relay: Relay, topic: str) -> Iterator[bytes]:
    """Yield all that the table's route hands out. Relays of 0.9.0 give more with ``all``."""
    try:
        page = relay.get(f"/v1/table?topic={topic}&all=true")
    except HTTPError as error:
        with error:
            if error.code in {404, 409}:  # the topic is not carried, or has no table
                return
            raise
    for entry in page["entries"]:
        for message in decode_records(b64decode(entry["message"]), Checks()):
            yield from _payloads(message)


def _payloads(message: Message) -> list[bytes]:
    """Return all payloads in a message, also those that a reader of the table would leave out."""
    if message.excerpt:
        rows = Excerpt.decode(message.header, message.excerpt).rows.values()
    else:
        rows = rows_of(message.payload) or [(unwrap(message.payload)[1], b"")]
    return [payload for payload, _ in rows]


WORKLOAD = Deletions
