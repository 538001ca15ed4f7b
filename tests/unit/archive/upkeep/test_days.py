"""A day is complete only if every relay has resolved it and the archive has read all of it."""

import gc
from dataclasses import replace
from datetime import timedelta

import pytest

from luxrelay.archive.rows.days import day_of
from luxrelay.archive.rows.schema import DAYS, NAMESPACES
from luxrelay.archive.tables.account import settle_account
from luxrelay.archive.tables.commits import Run, change_rows
from luxrelay.archive.tables.delta import prepare_tables, version_of
from luxrelay.archive.tables.folder import ArchiveFolder, Marker
from luxrelay.archive.upkeep.closing import DayCloser, erase_names, saved_days
from luxrelay.archive.upkeep.day_audit import audit_days
from luxrelay.bus import topic_namespace
from luxrelay.bus.model.resolution import Holder, MemberShare, PossibleLoss, Resolution
from luxrelay.errors import SyncUnreachableError
from luxrelay.spark.rows.schema import MS_PER_DAY
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.connection import connect
from luxrelay.spark.source.offsets import Span
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.survey import Surveyor

pytestmark = pytest.mark.slow
LANE, T0 = b"n" * 20, 1_704_067_200_000


def at(day):
    return T0 + round(day * MS_PER_DAY)


class Archive:
    """Lists two relays; the first is always healthy, and the second says `said`."""

    def __init__(self, path):
        self.run = Run(
            None, ArchiveFolder(path, Marker(checkpoint="a", checkpoints=1)), "ingest", 0
        )
        prepare_tables(self.run.folder)
        self.said, self.expired_ms = {}, 0

    def resolved(self, relay, since_ms, until_ms, members):
        if (said := self.said if relay == "b:1" else {}) is None:
            raise SyncUnreachableError("down")
        healthy = {"resolved_ms": self.run.now_ms - 35_000, "known_since_ms": at(0.5)}
        found = Resolution(state="unknown", expired=since_ms < self.expired_ms, **healthy | said)
        shares = tuple(MemberShare(each, ("**",)) for each in members or ())
        found = replace(found, relay=relay, cluster=(relay,), topics=("**",), members=shares)
        found = replace(found, since_ms=since_ms, until_ms=until_ms)
        losses = (*(x for x in found.losses if x.since_ms < until_ms and since_ms < x.until_ms),)
        if members is not None:
            found = replace(found, **healthy, holders=())
        if found.resolved_ms is None or since_ms < found.known_since_ms:
            return replace(found, losses=losses, reason="no records")
        closed = "lost" if losses else "complete"
        return replace(
            found, losses=losses, state="open" if found.resolved_ms < until_ms else closed
        )

    def ingest(self, day, read_to=9, members=None, **options):
        is_first, self.run.now_ms = not self.run.now_ms, at(day)
        surveyor = Surveyor(SourceOptions.parse({"relays": "a:1,b:1"} | options))
        self.closer = DayCloser(surveyor, members)
        self.closer.begin(self.run, is_first=is_first)
        self.closer.save(self.run, Position({LANE.hex(): read_to}))
        return self.states()

    def days(self, **more):
        given = {"gaps": {}, "missed": (), "late": {}, "now_ms": self.run.now_ms} | more
        return audit_days(self.run.folder, saved_days(self.run.folder), **given)

    def states(self, **more):
        """Return a letter for each day from the first on, and a dot for one that is not listed."""
        letters = {(x.day - day_of(T0)).days: x.state[0] for x in self.days(**more)}
        return "".join(letters.get(number, ".") for number in range(max(letters, default=-1) + 1))


@pytest.fixture
def archive(tmp_path, forge, memory_relays, monkeypatch):
    made = Archive(tmp_path)
    for relay in ("a:1", "b:1"):
        memory_relays.put(relay, *(forge(LANE, seq) for seq in range(1, 10)))
    with connect("a:1", SourceOptions.parse({"relays": "a:1"})) as client:
        kind = type(client)
    monkeypatch.setattr(
        kind,
        "resolved",
        lambda client, *_, **question: made.resolved(client.address, **question),
        raising=False,
    )
    return made


def test_a_day_closes_when_all_relays_have_resolved_it_and_their_heads_are_read(archive):
    assert archive.ingest(2.5) == "uco"
    version = version_of(archive.run.folder, DAYS)
    archive.ingest(2.6)
    assert version_of(archive.run.folder, DAYS) == version

    archive.said = None
    assert archive.ingest(3.1) == "ucoo"
    archive.said = {"resolved_ms": at(3) - 1, "holders": (Holder("carrier", at(3) - 1),)}
    assert (archive.ingest(3.2), archive.days()[2].reason) == ("ucoo", "waiting for carrier")
    archive.said = {"resolved_ms": None}
    assert archive.ingest(3.3) == "ucuo"
    archive.said = {"resolved_ms": 2**64 - 1}
    assert archive.ingest(3.4, read_to=8) == "ucuo"
    assert archive.ingest(3.5) == "ucco"


def test_a_standing_query_that_is_always_behind_still_closes_days(archive, forge, memory_relays):
    archive.ingest(1.5)
    archive.ingest(2.1, read_to=8)
    for relay in ("a:1", "b:1"):
        memory_relays.put(relay, forge(LANE, 10))

    archive.closer.ask(archive.run)
    archive.closer.save(archive.run, Position({LANE.hex(): 9}))

    assert archive.states() == "uco"


@pytest.mark.parametrize(
    ("expired", "starting", "states"), [(1.5, "earliest", "..ccco"), (0, "latest", "...uco")]
)
def test_a_day_that_began_before_the_archive_is_unknown(archive, expired, starting, states):
    archive.expired_ms = at(expired)
    archive.ingest(3.5, startingOffsets=starting)

    assert archive.ingest(5.5) == states


@pytest.mark.parametrize(
    ("first", "starting", "waiting", "settled"),
    [
        (1.2, "earliest", "oo", "uo"),  # the relays' records begin within the day
        (1.2, "latest", "ou", "uu"),
        (0.8, "latest", "oo", "uo"),
    ],
)
def test_a_day_that_cannot_be_complete_is_open_while_its_messages_may_come(
    archive, first, starting, waiting, settled
):
    archive.said = {"resolved_ms": at(0.7), "holders": (Holder("carrier", at(0.7)),)}
    archive.ingest(first, startingOffsets=starting)
    assert archive.states(now_ms=at(1.2)) == waiting

    assert archive.ingest(1.3) == waiting
    assert archive.days()[0].reason.startswith("waiting for carrier")
    archive.said = {}
    assert archive.ingest(1.4) == settled
    version = version_of(archive.run.folder, DAYS)
    archive.ingest(1.5)
    assert version_of(archive.run.folder, DAYS) == version


def test_other_topics_make_the_open_days_unknown(archive):
    archive.ingest(2.5)
    archive.ingest(3.5, read_to=0, namespaces=LANE.hex())
    archive.ingest(3.6)

    assert archive.ingest(5.5) == "ucuuco"


def test_a_loss_outlasts_the_relays_records_unless_they_withdraw_a_silence(archive):
    deleted = PossibleLoss("carrier", "/orders/1/new", at(1.5), at(2), "deleted")
    archive.said = {"losses": (deleted, PossibleLoss("port", "**", at(3.5), 2**64 - 1, "silent"))}
    assert archive.ingest(4.5) == "ulclo"

    archive.said = {"known_since_ms": at(4)}
    assert archive.ingest(4.6) == "ulclo"
    archive.said = {}
    assert (archive.ingest(4.7), archive.days()[1].losses) == ("ulcco", (deleted,))

    erase_names(archive.run, {topic_namespace(deleted.topic)})
    assert archive.days()[1].losses[0].topic == "**"


def test_a_loss_is_saved_although_another_relay_cannot_tell(archive, monkeypatch):
    archive.ingest(1.2)
    reset, honest = PossibleLoss("b", "**", at(1.5), at(1.6), "reset"), archive.resolved

    def beside_a_wiped_one(relay, **question):
        archive.said = {"losses": (reset,)}
        found = honest("b:1", **question)
        return found if relay == "a:1" else replace(found, state="unknown", losses=(), reason="new")

    monkeypatch.setattr(archive, "resolved", beside_a_wiped_one)
    assert (archive.ingest(2.5), archive.days()[1].losses) == ("ulo", (reset,))

    monkeypatch.setattr(archive, "resolved", honest)
    archive.said = {}
    assert (archive.ingest(2.6), archive.days()[1].losses) == ("ulo", (reset,))


def test_a_day_that_was_given_up_keeps_its_losses_and_stays_unknown(archive):
    archive.ingest(1.2)
    silent = PossibleLoss("port", "**", at(1.5), at(1.6), "silent")
    archive.said = {"resolved_ms": at(1.7), "losses": (silent,)}
    assert (archive.ingest(2.5), archive.days()[1].losses) == ("uoo", (silent,))
    archive.said = {}
    archive.ingest(2.6, namespaces=LANE.hex())
    assert (archive.states(), archive.days()[1].losses) == ("uuu", (silent,))


def test_a_day_waits_only_for_the_named_members_and_says_so(archive):
    archive.ingest(1.5)
    archive.said = {"resolved_ms": at(1.6), "holders": (Holder("port", at(1.6)),)}
    assert archive.ingest(2.5) == "uoo"
    assert archive.ingest(2.6, members=["carrier"]) == "uco"
    assert archive.days()[1].reason.endswith("covers only: carrier")


def test_members_for_which_no_day_can_close_are_warned_of_once(archive, monkeypatch, caplog):
    unshared = Resolution(state="unknown", reason="/own was not shared with carrier then")
    monkeypatch.setattr(archive, "resolved", lambda *_, **__: unshared)
    assert archive.ingest(1.5, members=["carrier"]) == ".u"
    archive.closer.ask(archive.run)
    assert sum(unshared.reason in each for each in caplog.messages) == 1
    del archive.closer  # it keeps its connections from the second survey on
    gc.collect()


def test_a_gap_counts_for_the_days_on_which_it_may_lie(archive):
    archive.ingest(3.5)
    archive.run.now_ms, unseen = at(4.5), Span(b"m" * 20, 1, 2)
    settle_account(archive.run, [unseen])
    assert archive.ingest(6.5) == "uccccco"
    blank = {x.name: 1 if x.required else None for x in NAMESPACES.columns} | {"namespace_id": LANE}
    summaries = [
        blank | {"date": day_of(T0) + timedelta(day), "first_seq": first, "last_seq": last}
        for day, first, last in [(1, 1, 3), (2, 4, 5), (4, 7, 9)]
    ]
    change_rows(archive.run, NAMESPACES, (), summaries)

    assert archive.states(gaps={Span(LANE, 2, 2): True}) == "uocccco"
    assert archive.states(gaps={Span(LANE, 6, 6): False}) == "uclllco"
    assert archive.states(gaps={unseen: False}) == "uccllco"
    assert archive.states(missed=[(at(3.6), at(4.1))]) == "uccllco"
