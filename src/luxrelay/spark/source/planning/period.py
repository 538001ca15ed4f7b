"""The option ``endingTimestamp``: a batch read waits until its period is closed, and checks it."""

import logging
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Final

from luxrelay.base.times import period_text
from luxrelay.errors import ArchiveError, SyncUnreachableError
from luxrelay.spark.source.ledger.facts import SKEW_MS
from luxrelay.spark.source.offsets import Offsets
from luxrelay.spark.source.options import OUTAGE_MS, SourceOptions
from luxrelay.spark.source.outage import Outage
from luxrelay.spark.source.planning.bounds import firsts_at_relays
from luxrelay.spark.source.relays.asking import ask_each
from luxrelay.spark.source.relays.headers import HEADERS_ONLY
from luxrelay.spark.source.relays.resolved import (
    ResolvedQuestions,
    Said,
    loss_text,
    printable,
    waiting_text,
)
from luxrelay.spark.source.relays.survey import Survey
from luxrelay.sync.messages import LaneRange
from luxrelay.sync.rpc.client import RelaySyncClient
from luxrelay.sync.rpc.config import LANES_MAX

_LOG: Final = logging.getLogger("luxrelay.archive")
_PAGES_MAX: Final = 10_000
"""Pages of a search for late numbers, after which the remaining lanes are read whole."""


class Period:
    """The steps of a planning, in their order."""

    def __init__(self, options: SourceOptions, until_ms: int) -> None:
        self._options, self._since_ms, self._until_ms = options, options.starting_ms or 0, until_ms
        self._text = f"the period {period_text(self._since_ms, until_ms)}"
        self._questions, self._closed_at = ResolvedQuestions(options), set[str]()
        # Without a start, the read asks only for what the relays still have.
        self._judged = until_ms - 1 if options.starting_ms is None else self._since_ms, until_ms

    def await_close(self) -> None:
        """Return when no further message of the period can arrive, or no relay can know that.

        Raises:
            SyncUnreachableError: no relay answers, or ``outageTimeoutMs`` has passed.

        """
        options, outage = self._options, Outage(0)

        def ask() -> None:
            (said,) = self._questions.ask(options.relays, self._judged)
            outage.allow(OUTAGE_MS if options.outage_ms is None else options.outage_ms)
            found = said.verdict()
            if said.faults and options.fail_on_data_loss and (found.strays or found.untimed):
                # An absent relay may have what the others lack.
                raise said.error(f"{self._text} cannot be closed", found.reason or found.untimed)
            if options.fail_on_data_loss and options.members is None and (denied := said.denials()):
                relay, subject = denied[0]
                what = f"the token for {relay} does not allow {subject}, which it may carry"
                raise ArchiveError(
                    f"{self._text} may be incomplete: {what}",
                    where="endingTimestamp",
                    hint="list only your own relays, which have all that partners share;"
                    " or read that topic in a source of its own",
                    code="archive.data_loss",
                )
            is_behind = found.resolved_ms is not None and found.resolved_ms < self._until_ms
            if found.state == "open" or is_behind:
                raise SyncUnreachableError(
                    f"{self._text} is still open: {waiting_text(found)}",
                    where="endingTimestamp",
                    hint="run again later, or name the members that count in the option members",
                )
            self._closed_at = {*options.relays} - said.faults.keys()

        outage.outlast(ask)

    def last_offsets(self, survey: Survey, heads: Offsets) -> Offsets:
        """Return where the read ends; tasks leave out the later rows below that."""
        # A sender's clock may go back within a lane, by as much as relays tolerate either way.
        after_ms = self._until_ms + SKEW_MS
        lanes = {name for name in heads if survey.dates.get(name, after_ms) >= after_ms}
        firsts, _ = firsts_at_relays(self._options, survey.heads, lanes, after_ms)
        shown = {x: [y.seq - 1 for y in found if y.message] for x, found in firsts.items()}
        ends = {name: min([last, *shown.get(name, ())]) for name, last in heads.items()}
        cut = {name: end for name, end in ends.items() if end < heads[name]}
        return ends | {name: heads[name] for name in self._continued(survey, cut)}

    def _continued(self, survey: Survey, ends: Mapping[str, int]) -> set[str]:
        """Return the lanes that may have messages of the period above their ends.

        For example, a sender that has lost its state signs 1, 2 and 3 today. Yesterday's messages
        50 and 51 then lie above the first message of today.
        """

        def ask(relay: str, client: RelaySyncClient) -> set[str]:
            lanes = [
                LaneRange(namespace_id=x.namespace_id, from_seq=end, to_seq=x.latest_seq)
                for x in survey.heads[relay]
                if (end := ends.get(x.namespace_id.hex(), x.latest_seq)) < x.latest_seq
            ]
            return _with_messages(client, lanes, self._since_ms, self._until_ms)

        found, faults = ask_each(self._options, survey.heads if ends else (), ask, len(ends))
        return {*ends} if faults else set[str]().union(*found.values())

    def check(self, survey: Survey) -> None:
        """Fail or warn unless the relays have the whole period.

        Call this last, because messages expire all the time.

        Raises:
            ArchiveError: ``archive.data_loss``.
            SyncUnreachableError: no relay answers.
        """
        relays = [relay for relay in survey.heads if relay in self._closed_at]
        periods = dict.fromkeys([self._judged, (self._since_ms, self._until_ms)])
        said = self._questions.ask(relays, *periods)
        if first := next(self._doubts(said[0], said[-1]), ""):
            what = f"{self._text} may be incomplete: {first}"
            if self._options.fail_on_data_loss:
                hint = "narrow it with startingTimestamp or members, or give failOnDataLoss=false"
                raise ArchiveError(
                    what, where="endingTimestamp", hint=hint, code="archive.data_loss"
                )
            _LOG.warning("source luxrelay: %s", what)

    def _doubts(self, judged: Said, whole: Said) -> Iterator[str]:
        yield from map(loss_text, whole.verdict().losses)
        if (found := judged.verdict()).state != "complete":
            yield printable(f"its state is {found.state}", [found.reason])
        if found.expired and self._options.starting_ms is not None:
            yield "part of it has expired, or was evicted"


def _with_messages(
    client: RelaySyncClient, lanes: list[LaneRange], since_ms: int, until_ms: int
) -> set[str]:
    """Return those of some ranges that have a message of a period, or were not searched."""
    found = set[str]()
    for _ in range(_PAGES_MAX):
        if not (some := lanes[:LANES_MAX]):
            break
        pages = client.sync_lanes(
            some, LANES_MAX, from_time=since_ms, to_time=until_ms - 1, held=True, flow=HEADERS_ONLY
        )
        del lanes[: len(pages)]
        for lane, page in zip(some, pages, strict=False):
            if page.messages:
                found.add(lane.namespace_id.hex())
            elif page.status.has_more:
                lanes.insert(0, replace(lane, cursor=page.status.next_cursor))
    return found | {lane.namespace_id.hex() for lane in lanes}
