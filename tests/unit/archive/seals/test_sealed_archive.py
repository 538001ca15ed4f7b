"""Ingest, audit and export on real tables, without Spark; the test plays two firms' relays."""

import json
import threading
from collections import Counter
from contextlib import nullcontext
from dataclasses import asdict, replace
from itertools import groupby
from types import SimpleNamespace

import pytest
from archives import T0, archive_of
from deltalake import DeltaTable, write_deltalake
from sealed_exports import run as sealed_run

from luxrelay.archive.rows.days import day_of
from luxrelay.archive.rows.schema import ERASED_SENDERS, ERASURES, PASSED, RETIRED, SEALS
from luxrelay.archive.seals import asking
from luxrelay.archive.seals.audit import KnownLosses, audit_seals
from luxrelay.archive.seals.collector import SealCollector
from luxrelay.archive.seals.pruning import erase_seals
from luxrelay.archive.tables.account import note_restarts, settle_account
from luxrelay.archive.tables.commits import Run
from luxrelay.archive.tables.delta import all_rows, version_of
from luxrelay.archive.tables.folder import open_folder
from luxrelay.archive.tables.missing_reasons import PassedRow
from luxrelay.bus import MsgHeader, SigningKey, lane, sha3_commitment, topic_namespace
from luxrelay.bus.erasure.orders import Order, OrderScope
from luxrelay.bus.proofs.storage_receipt import peer_text
from luxrelay.bus.records.envelope import RETRY_MARKERS
from luxrelay.bus.records.excerpt import Excerpt, sign_pack
from luxrelay.bus.records.pack import pack
from luxrelay.bus.seals import seal as seals
from luxrelay.bus.seals.collect import SealAnswer
from luxrelay.bus.seals.seal import EMPTY_DIGEST, Seal, SealDoubt, chained
from luxrelay.cli.main import main
from luxrelay.errors import SyncRemoteError
from luxrelay.spark.rows.rules import ArchiveRules
from luxrelay.spark.rows.schema import MS_PER_DAY
from luxrelay.spark.source.offsets import Span
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.survey import Survey
from luxrelay.sync.messages import WireMessage

pytestmark = pytest.mark.slow
TOPIC, PRIVATE = "/freight/1/orders", "/firm/1/wages"
ID = topic_namespace(TOPIC)
ANN, BOB = SigningKey.generate(), SigningKey.generate()


def at(day):
    return T0 + round(day * MS_PER_DAY)


class Signer:
    def __init__(self, member):
        self.key, self.member, self.headers, self.invented = SigningKey.generate(), member, [], ()
        self.peer, self.fault = peer_text(self.key.public_field[1:]), None
        self.sources = ()

    def note(self, request, now_ms):
        if self.fault:
            self.fault()
        (since_ms, until_ms), runs = request.period, [*self.invented]
        own = (x for topic, x in self.headers if topic == request.topic)
        own = sorted(
            (x for x in own if since_ms <= x.timestamp < until_ms),
            key=lambda x: (x.namespace_id, x.seq),
        )
        for _, group in groupby(enumerate(own), lambda x: (x[1].namespace_id, x[1].seq - x[0])):
            run, digest = [x for _, x in group], EMPTY_DIGEST
            for each in run:
                digest = chained(digest, each.content_id)
            first, last = run[0], run[-1]
            numbers = first.seq, last.seq, first.timestamp, last.timestamp
            runs.append(seals.SealedRun(first.namespace_id, first.sender_address, *numbers, digest))
        runs = [x for x in runs if since_ms <= x.oldest_ms < until_ms]
        closed_ms, place = max(since_ms, now_ms - 35_000), int.from_bytes(request.start)
        return Seal(
            network="devnet",
            is_bound=False,
            topic=request.topic,
            period=request.period,
            issued_ms=now_ms,
            has_retries=self.member == "shipper",
            omits_none=self.member != "shipper",
            sources=self.sources,
            doubts=(SealDoubt("open", closed_ms, until_ms, "waiting"),) * (closed_ms < until_ms),
            start=request.start,
            stop=(place + 1).to_bytes(4) * (place + 1 < len(runs)),
            runs=tuple(runs[place : place + 1]),  # one to a part
        ).signed(self.key)


class World:
    """The archive reads the shipper's relay."""

    def __init__(self, path, capfdbinary):
        self.path, self._output = path, capfdbinary
        self.run = Run(None, open_folder(path), "ingest", 0)
        self.own, self.partner = Signer("shipper"), Signer("carrier")
        self.seqs, self.unread, self.heads, self.calls = Counter(), [], {}, 0
        self.names, self.shared_ms = set(), 0
        self.options, self.collector = SourceOptions.parse({"relays": "a:1", "rows": "raw"}), None

    def publish(self, key, day, topic=TOPIC, blob=b"order", only=None):
        name = lane(parent := topic_namespace(topic), key.public_field)
        self.seqs[name] += 1
        fields = {"blob_commitment": sha3_commitment(blob), "blob_len": len(blob)}
        header = MsgHeader(
            namespace_id=name,
            seq=self.seqs[name],
            timestamp=at(day),
            policy_hash=b"p" * 32,
            **fields,
        )
        header = self.last_published = key.sign_header(header)
        for signer in [only] if only else (self.own, self.partner):
            signer.headers.append((parent, header))
        self.heads[name] = SimpleNamespace(parent_id=parent, newest_ms=at(day))
        times = {"received_at": at(day), "expires_at": at(day + 1)}
        self.unread.append(WireMessage(header=header.encode(), blob=blob, **times))
        return header

    def ask(self, _client, request):
        self.calls += 1
        signer = self.partner if request.signer == self.partner.peer else self.own
        self.names.add(request.name)
        is_shared = request.topic == ID and request.period.since_ms >= self.shared_ms
        shared = (self.own, self.partner) if is_shared else (self.own,)
        return SealAnswer(signer.note(request, self.run.now_ms), {x.peer: x.member for x in shared})

    @property
    def last(self):
        return Survey({}, (), {}, {"a:1": [*self.heads.values()]})

    def survey(self):
        return self.last

    def ingest(self, day, *, is_service=False, is_last=False, reads=True):
        """Return the numbers of requests and commits."""
        self.run.now_ms, self.calls = at(day), 0
        version = version_of(self.run.folder, SEALS)
        if not (is_service and self.collector):
            self.collector = SealCollector(self)
            self.collector.begin(self.run, at(day))
        if reads and (read := self.unread):
            parents = {name: head.parent_id for name, head in self.heads.items()}
            archive_of(self.path, read, roots=False, parents=parents, ingested_at=at(day))
            spans, self.unread = [Span(x.namespace_id, x.seq, x.seq) for x in read], []
            settle_account(self.run, sorted(spans), whole=sorted(spans))
        self.collector.save(self.run, at(day), is_last=is_last)
        return self.calls, version_of(self.run.folder, SEALS) - version

    def prove(self, since, until, *words, topic=TOPIC):
        period = f"--topic={topic}", f"--since={at(since)}", f"--until={at(until)}"
        code = main(["archive", "prove", f"--out={self.path}", *period, *words])
        self.export, self.said = (x.decode() for x in self._output.readouterr())
        return code

    def audit(self, day=0, closed=True, topics=(), **known):
        row = {"resolved_ms": closed, "reason": "", "topics": json.dumps(topics)}
        days = {day_of(at(day)): row}
        found = audit_seals(
            self.run.folder, days, KnownLosses(**known), ArchiveRules(), self.run.now_ms
        )
        return found[day_of(at(day))]

    def delete(self, header):
        DeltaTable(self.path / "messages").delete(f"content_id = X'{header.content_id.hex()}'")

    def add(self, table, **row):
        rows = table.arrow().empty_table().from_pylist([row], table.arrow())
        write_deltalake(self.path / table.name, rows, mode="append")


@pytest.fixture
def world(tmp_path, forge, monkeypatch, capfdbinary):
    DeltaTable(archive_of(tmp_path, [forge()], roots=False) / "messages").delete()
    made = World(tmp_path, capfdbinary)
    monkeypatch.setattr(asking, "connect", lambda *_: nullcontext())
    monkeypatch.setattr(asking, "ask_seal", made.ask)
    return made


def down():
    raise SyncRemoteError("it is not connected")


def found_in(audit):
    return {(x.kind, x.sender, x.sequences) for x in audit.differences}


def test_one_run_proves_the_day_so_far_and_later_runs_seal_idle_days(world):
    for key, day in (ANN, 0.2), (BOB, 0.3), (ANN, 0.4):
        world.publish(key, day)
    assert (world.prove(0, 0.45), "no ingest has collected any" in world.said) == (1, True)
    world.ingest(0.5)
    assert (world.prove(0.25, 0.45), world.export.count('"header"')) == (0, 3)
    assert (world.said.count("--stored-by"), world.prove(0, 1)) == (2, 3)
    assert (world.ingest(0.5001), world.audit().state) == ((0, 0), "open")

    world.heads.clear()
    world.ingest(3.5)
    assert world.prove(0, 3) == world.prove(0, 3, "--without-payload") == 0
    assert (world.prove(0, 3, "--seals-only"), '"header"' in world.export) == (0, False)
    assert [world.audit(day).state for day in range(3)] == ["matches"] * 3
    assert len({(x["date"], x["asked_at"]) for x in all_rows(world.run.folder, SEALS)}) == 3
    assert world.ingest(3.9) == (0, 0)
    assert (world.prove(-2, -1), "begin on 2024-01-01" in world.said) == (1, True)
    assert (world.prove(0, 1, topic="/no/1/such"), "check its name" in world.said) == (1, True)


def test_a_seal_of_the_running_day_waits_until_its_messages_are_read(world):
    world.publish(ANN, 0.2)
    world.ingest(0.3, is_service=True)
    world.publish(ANN, 0.4)
    world.ingest(0.4, is_service=True, reads=False, is_last=True)
    assert (world.prove(0, 0.25), world.prove(0, 0.35)) == (0, 3)

    world.ingest(0.4001, is_service=True)
    assert world.prove(0, 0.35) == 0
    world.ingest(0.5, is_service=True)
    assert world.ingest(0.6, is_service=True) == (0, 0)
    world.ingest(0.7, is_service=True, is_last=True)
    assert world.prove(0, 0.69) == 0


def test_an_absent_partner_is_asked_again_ever_more_rarely_and_causes_no_commit(world):
    world.publish(ANN, 0.2)
    world.partner.fault = down
    world.ingest(2.1, is_service=True)
    assert world.prove(0, 1) == 1
    assert "no seal of carrier for 2024-01-01: it is not connected" in world.said
    assert world.audit().state == "open"

    runs = [world.ingest(2.1 + minute / 1440, is_service=True) for minute in range(1, 9)]
    assert [bool(calls) for calls, _ in runs] == [1, 0, 1, 0, 0, 0, 1, 0]
    assert not any(commits for _, commits in runs)
    world.partner.fault = None
    world.ingest(2.106)
    assert world.audit().state == "matches"


def test_a_silent_partner_holds_up_no_other_signer(world, monkeypatch):
    closed = threading.Event()

    class Client(nullcontext):
        def __exit__(self, *_):
            if waiting:
                closed.set()

    def hang():
        waiting.append(True)
        monkeypatch.setattr(asking, "PATIENCE_S", 0)
        assert closed.wait(60)
        down()

    world.publish(ANN, 0.2)
    waiting, world.partner.fault = [], hang
    monkeypatch.setattr(asking, "connect", lambda *_: Client())
    world.ingest(0.5)

    assert (world.prove(0, 0.4), "it answers too slowly" in world.said) == (1, True)
    assert world.export.count(world.own.peer) == 1


def test_late_messages_get_new_seals_and_no_alarm(world):
    world.publish(ANN, 0.2)
    world.ingest(1.1)
    late = world.publish(BOB, 0.3, only=world.own)
    world.ingest(1.2)
    assert (world.audit().state, world.prove(0, 1)) == ("open", 1)

    world.partner.headers.append((ID, late))
    world.ingest(1.3)
    assert (world.audit().state, world.prove(0, 1), world.export.count('"seal"')) == (
        "matches",
        0,
        4,
    )


def test_the_audit_names_what_was_dropped_altered_or_added(world):
    world.publish(ANN, 0.1, blob=RETRY_MARKERS[0], only=world.own)
    world.publish(BOB, 0.2, PRIVATE)
    _, last, altered = (world.publish(key, 0.3) for key in (ANN, ANN, BOB))
    world.ingest(1.1)
    assert (world.audit().state, world.prove(0, 1)) == ("matches", 0)

    world.delete(last)
    which = f"content_id = X'{altered.content_id.hex()}'"
    DeltaTable(world.path / "messages").update({"blob": "X'00'"}, predicate=which)
    added = world.publish(SigningKey.generate(), 0.4, only=Signer(""))
    world.ingest(1.2)

    assert found_in(world.audit(closed=False)) == {
        ("missing", last.sender_address, ((3, 3),)),
        ("invalid", altered.sender_address, ((1, 1),)),
        ("unlisted", added.sender_address, ((1, 1),)),
    }
    assert (world.prove(0, 1), last.sender_address.hex() in world.said) == (1, True), world.said


def test_what_expired_before_the_archive_read_a_topic_is_no_difference(world):
    gone = [world.publish(key, 0.1) for key in (ANN, BOB)]
    world.unread.clear()
    world.publish(ANN, 0.6)
    world.ingest(1.1)

    assert world.audit(closed=False).state == world.audit(topics=["/other/**"]).state == "partial"
    assert world.audit(topics=[ID.hex()]).state == "differs"
    assert world.audit(gaps=[Span(x.namespace_id, 1, 1) for x in gone]).state == "partial"


def test_invented_runs_are_named_until_accepted_and_reveal_no_other_topic(world):
    world.publish(ANN, 0.1)
    secret = world.publish(ANN, 0.2, PRIVATE, blob=b"secret")
    run = seals.SealedRun(secret.namespace_id, b"s" * 20, 1, 1, at(0.2), at(0.2), EMPTY_DIGEST)
    world.partner.invented = [run]
    world.ingest(1.1)

    (difference,) = (audit := world.audit()).differences
    assert (difference.signer, difference.sender) == (world.partner.peer, run.sender)
    assert not world.audit(differences=audit.unaccepted).unaccepted
    assert (world.prove(0, 1), secret.encode().hex() in world.export) == (1, False)
    world.delete(world.own.headers[0][1])
    assert len(world.audit(differences=audit.unaccepted).unaccepted) == 2


def test_a_seal_that_is_far_too_large_is_not_kept(world, monkeypatch):
    monkeypatch.setattr(asking, "NOTE_BYTES_MAX", 2_000)
    world.publish(ANN, 0.1)
    run = seals.SealedRun(b"l" * 20, b"s" * 20, 1, 1, at(0.2), at(0.2), EMPTY_DIGEST)
    world.partner.invented = [run._replace(first=n, last=n) for n in range(1, 50)]
    world.ingest(1.1)

    assert (world.prove(0, 1), "too large" in world.said) == (1, True)


def test_a_damaged_seal_is_a_difference(world):
    world.publish(ANN, 0.1)
    world.publish(BOB, 0.1)
    world.ingest(1.1)
    DeltaTable(world.path / "seals").delete("part = 1")

    assert (world.audit().state, world.prove(0, 1), "damaged" in world.said) == ("differs", 1, True)


@pytest.mark.parametrize("kind", ["id", "lane", "sender", "sender order", "topic order"])
def test_every_erasure_makes_an_export_partial(world, kind):
    erased = world.publish(ANN, 0.1)
    world.publish(BOB, 0.6)
    world.ingest(1.1)
    name, sender = erased.namespace_id, erased.sender_address
    table, row = {
        "id": (PASSED, {"namespace_id": name, "first": 1, "last": 1, "ingested_at": at(1)}),
        "lane": (RETIRED, {"namespace_id": name, "up_to": 1, "retired_at": 0, "cause": "erased"}),
        "sender": (ERASED_SENDERS, {"sender_address": sender, "erased_at": 0}),
        "sender order": (ERASURES, {"scope": "sender", "target": sender, "until_ms": at(0.5)}),
        "topic order": (ERASURES, {"scope": "topic", "target": ID, "until_ms": at(0.5)}),
    }[kind]
    world.add(table, **row)
    world.delete(erased)

    assert not erase_seals(world.run)
    assert (world.prove(0, 1), world.prove(0.5, 1), world.audit().state) == (6, 0, "partial")


def test_an_export_carries_the_signed_order_that_the_archive_was_given(world):
    erased = world.publish(ANN, 0.1)
    world.publish(ANN, 0.2)
    world.ingest(1.1)
    fields = {"target": erased.content_id, "until_ms": erased.timestamp, "slot": erased.message_id}
    order = Order(OrderScope.MESSAGE, network="devnet/0", **fields).signed(BOB)
    world.add(ERASURES, scope="message", signed=order.encode().decode(), **fields)
    world.delete(erased)

    assert world.prove(0, 1) == 0
    assert f"--erased-by {BOB.public_field.hex()}" in world.said


@pytest.mark.parametrize("name", ["content_id", "message_id"])
def test_an_order_explains_an_unread_message_whose_sequence_has_another(world, name):
    world.publish(ANN, 0.1)
    world.seqs.clear()
    erased = world.publish(ANN, 0.2, blob=b"other")
    world.unread.pop()
    world.ingest(1.1)
    assert world.prove(0, 1) == 1

    world.add(ERASURES, scope="message", target=getattr(erased, name), until_ms=at(0.3))

    assert (world.prove(0, 1), world.audit().state) == (6, "partial")


def test_an_order_does_not_excuse_a_later_message_of_its_sequence(world):
    lost = world.publish(ANN, 0.5)
    world.ingest(1.1)
    for target, until_ms in (bytes(32), at(0.1)), (lost.message_id, 0), (lost.message_id, at(0.1)):
        world.add(ERASURES, scope="message", target=target, until_ms=until_ms)
    world.delete(lost)

    assert (world.prove(0, 1), world.audit().state) == (1, "differs")


def hide_behind_a_rival(world, rival_day):
    """Return sequence 2 of a run of three, of which the archive has only read another content."""
    _, erased, _ = (world.publish(ANN, day) for day in (0.1, 0.2, 0.3))
    del world.unread[1]
    world.seqs[erased.namespace_id] = 1
    rival = world.publish(ANN, rival_day, blob=b"other", only=Signer(""))
    run = sealed_run(SimpleNamespace(header=rival))._replace(is_rival=True)
    world.own.invented = world.partner.invented = [run]
    world.ingest(1.1)
    return erased


@pytest.mark.parametrize("given", [0.2, 0.9, 2.5], ids=["dated", "by 0.7.0", "days later"])
def test_an_order_explains_a_message_in_a_run_of_several_that_a_rival_hides(world, given):
    erased = hide_behind_a_rival(world, 0.15)
    assert world.prove(0, 1) == 1

    order = {"target": erased.content_id, "until_ms": at(given), "slot": erased.message_id}
    world.add(ERASURES, scope="message", **order)

    assert (world.prove(0, 1), world.audit().state) == (6, "partial")


def test_an_order_that_ends_within_a_run_explains_only_what_a_rival_hides(world):
    erased = hide_behind_a_rival(world, 0.26)
    first, _, last = (header for _, header in world.own.headers)
    world.add(ERASURES, scope="sender", target=erased.sender_address, until_ms=at(0.25))
    world.delete(first)
    assert world.prove(0, 1) == 1

    world.add(PASSED, **asdict(PassedRow(first.namespace_id, 1, 1, at(1.1), at(0.1), at(0.1))))
    assert (world.prove(0, 1), world.audit().state) == (6, "partial")

    world.delete(last)
    assert (world.prove(0, 1), world.audit().state) == (1, "differs")


@pytest.mark.parametrize("record", ["passed", "order"])
@pytest.mark.parametrize(("erased_day", "lost_day"), [(0, 1), (1, 0)])
def test_an_erasure_does_not_excuse_a_loss_on_the_other_side_of_a_restart(
    world, record, erased_day, lost_day
):
    seconds = []
    for day in range(2):
        world.seqs.clear()
        seconds.append([world.publish(ANN, day + x) for x in (0.1, 0.2, 0.3)][1])
    world.ingest(2.1)
    erased, at_ms = seconds[erased_day], seconds[erased_day].timestamp
    if record == "passed":
        world.add(PASSED, **asdict(PassedRow(erased.namespace_id, 2, 2, at(2.1), at_ms, at_ms)))
    else:
        order = {"target": erased.content_id, "until_ms": at_ms, "slot": erased.message_id}
        world.add(ERASURES, scope="message", **order)
    for each in seconds:
        world.delete(each)

    assert (world.prove(erased_day, erased_day + 1), world.audit(erased_day).state) == (
        6,
        "partial",
    )
    assert (world.prove(lost_day, lost_day + 1), world.audit(lost_day).state) == (1, "differs")


def assert_unaccounted(world):
    assert (world.prove(0, 1), '"end"' in world.export) == (5, False)
    assert "under 0.7.0" in world.said


def test_an_order_of_0_7_0_does_not_say_which_sequence_it_has_erased(world):
    erased = hide_behind_a_rival(world, 0.15)
    world.add(ERASURES, scope="message", target=erased.content_id, until_ms=at(0.9))

    assert_unaccounted(world)
    assert (world.audit().state, "may have been erased" in world.audit().reason) == (
        "partial",
        True,
    )

    world.delete(world.own.headers[0][1])
    assert (world.prove(0, 1), world.audit().state) == (1, "differs")


@pytest.mark.parametrize("record", ["passed", "order"])
def test_what_0_7_0_has_erased_does_not_excuse_the_loss_of_its_rival(world, record):
    lost = hide_behind_a_rival(world, 0.15)
    rival = world.last_published
    world.delete(rival)
    if record == "passed":
        world.add(ERASURES, scope="message", target=rival.content_id, until_ms=at(0.9))
        world.add(PASSED, **asdict(PassedRow(lost.namespace_id, 2, 2, at(1.1))))
    else:
        order = {"target": rival.content_id, "until_ms": at(0.9), "slot": rival.message_id}
        world.add(ERASURES, scope="message", **order)

    assert_unaccounted(world)


@pytest.mark.parametrize("record", ["passed", "order"])
def test_what_0_7_0_has_erased_does_not_excuse_a_loss_before_a_restart(world, record):
    lost = [world.publish(ANN, x) for x in (0.1, 0.2, 0.3)][1]
    world.ingest(1.1)
    world.delete(lost)
    note_restarts(world.run, {lost.namespace_id: (at(1.2), 1)})
    if record == "passed":
        world.add(PASSED, **asdict(PassedRow(lost.namespace_id, 2, 2, at(2.5))))
    else:
        order = {"target": bytes(32), "until_ms": at(2.5), "slot": lost.message_id}
        world.add(ERASURES, scope="message", **order)

    assert_unaccounted(world)
    assert "messages were erased" not in world.audit().reason


def test_an_export_has_the_rest_of_a_partly_erased_pack(world):
    slot = {"namespace": lane(ID, ANN.public_field), "seq": 1, "timestamp": at(0.1)}
    blob = sign_pack(pack([(b"gone", b""), (b"kept", b"")]), ANN, seed=bytes(32), **slot)
    rest = Excerpt.of_pack(world.publish(ANN, 0.1, blob=blob), blob).without([0])
    world.unread = [replace(world.unread[0], blob=None, excerpt=rest.encode())]
    world.ingest(1.1)

    assert (world.prove(0, 1), "erased     1 packed record" in world.said) == (6, True)
    assert b"kept".hex() in world.export
    assert world.prove(0, 1, "--without-payload") == 0
    assert b"kept".hex() not in world.export


def test_an_erased_topic_loses_the_seals_of_whole_days_for_good(world):
    erased = world.publish(ANN, 0.1)
    world.publish(ANN, 1.6)
    world.ingest(2.1)
    world.add(ERASURES, scope="topic", target=ID, until_ms=at(1.5))
    world.delete(erased)

    assert erase_seals(world.run)
    world.ingest(2.2)
    assert (world.prove(0, 1), "was erased" in world.said, world.prove(1, 2)) == (1, True, 0)


def test_many_idle_topics_are_sealed_over_several_runs_after_the_active_one(world, monkeypatch):
    monkeypatch.setattr("luxrelay.archive.seals.collector.SUBJECTS_MAX", 20)
    world.heads = {n: SimpleNamespace(parent_id=bytes([n]) * 20, newest_ms=0) for n in range(50)}
    world.publish(ANN, 0.1)
    world.ingest(0.5)
    world.heads.clear()

    assert world.ingest(1.5)[0] <= 20 + 3
    assert world.prove(0, 1) == 0
    for _ in range(2):
        world.ingest(1.5)
    rows = [x for x in all_rows(world.run.folder, SEALS) if x["date"] == day_of(T0)]
    assert (len(rows), any(x["pending"] for x in rows), world.ingest(1.5)) == (52, False, (0, 0))


def test_a_member_that_has_joined_within_the_period_is_not_required(world):
    world.publish(ANN, 0.1, only=world.own)
    world.publish(ANN, 1.1)
    world.shared_ms = at(1)
    world.ingest(2.1)

    assert (world.prove(0, 2), world.said.count("--stored-by")) == (0, 1)
    assert "the seals of carrier do not count" in world.said
    assert (world.prove(1, 2), world.said.count("--stored-by")) == (0, 2)


def test_a_member_that_was_waited_for_and_has_left_has_no_seal(world):
    """The relays no longer name it as a signer, so the archive has never asked it."""
    world.publish(ANN, 0.1)
    world.own.sources = "carrier", "north", world.own.peer
    world.partner.sources = "shipper", "south"  # which shares the topic only with the carrier
    world.ingest(1.1)

    assert world.prove(0, 1) == 1
    assert [x.split()[3] for x in world.said.splitlines() if x.startswith("no seal")] == ["north"]


def test_an_idle_topic_is_asked_for_by_name_and_after_30_days_only_if_it_is_named(world):
    world.publish(ANN, 0.1)
    world.ingest(1.1)
    world.heads.clear()

    assert [bool(world.ingest(day)[0]) for day in (30.1, 31.1, 33.1)] == [True, False, False]
    world.options = SourceOptions.parse({"relays": "a:1", "subscribe": TOPIC, "rows": "raw"})
    assert world.ingest(34.1)[0]
    assert TOPIC in world.names
