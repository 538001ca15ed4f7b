"""The commands say whether the archive is whole: the audit for each day, ingest for each topic."""

import json
import signal
import threading
import time
from contextlib import closing, nullcontext
from unittest.mock import Mock

import bare_relay
import pytest
import tomlkit
from clusters import Cluster
from tests.history.shared_clock import Clock
from tests.integration.gateway.conftest import RunningGateway
from tests.integration.gateway.test_spark_tokens import CONFIG, store

from luxrelay import connect
from luxrelay.archive import ingest
from luxrelay.archive.rows.days import day_of
from luxrelay.archive.rows.schema import DAYS
from luxrelay.archive.tables.commits import read_table
from luxrelay.archive.tables.folder import open_folder
from luxrelay.archive.upkeep import completeness
from luxrelay.archive.upkeep.closing import saved_days
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.bus.model.resolution import PossibleLoss, Resolution
from luxrelay.cli.main import main
from luxrelay.client import LaneSigner
from luxrelay.errors import ArchiveArgumentError
from luxrelay.node.folder import read_runtime
from luxrelay.node.store import RelayStoreConfig
from luxrelay.spark.rows.schema import MS_PER_DAY

pytestmark = [pytest.mark.spark, pytest.mark.slow, pytest.mark.long]
FOR_DAYS = RelayStoreConfig(cold_store_ttl_ms=3 * MS_PER_DAY, retention_window_ms=3 * MS_PER_DAY)
TOPIC = "/freight/1/orders"
TODAY = bare_relay.SIGNED_MS // MS_PER_DAY * MS_PER_DAY


def test_only_a_day_with_losses_fails_the_audit(spark, tmp_path, monkeypatch, capsys):
    resolver, out = Mock(sync_peers=()), tmp_path / "archive"
    monkeypatch.setattr("luxrelay.cli.archive.audit.open_session", lambda _: nullcontext(spark))
    loss = PossibleLoss("carrier\x1b[2J", TOPIC, TODAY - 9, TODAY, "deleted")

    def run(seq, resolved_ms, losses=()):
        def ask(_topics, period, *_, **__):
            own = losses if period[1] == TODAY else ()
            state = "open" if resolved_ms < period[1] else "lost" if own else "complete"
            if period[0] < TODAY - 2 * MS_PER_DAY:
                state = "unknown"
            subject = {
                "since_ms": period[0],
                "until_ms": period[1],
                "topics": ("**",),
                "relay": "r",
            }
            return Resolution(state=state, resolved_ms=resolved_ms, losses=own, **subject)

        resolver.ask = ask
        relay.signed_ms, relay.now_ms = TODAY - MS_PER_DAY - 1, time.time_ns() // 1_000_000 - 1
        relay.publish([TOPIC], seq)
        assert ingest(spark, relays=[relay.address], out=out).messages == 1

    def audit(*words):
        code = main(["archive", "audit", "--out", str(out), "--relay", relay.address, *words])
        return code, capsys.readouterr().out

    def days(*words):
        code, text = audit("--json", *words)
        known = [day for day in json.loads(text)["days"] if day["state"] != "unknown"]
        return code, [(day["state"], day["late"], day["accepted"]) for day in known[:2]]

    with bare_relay.bare_relay(tmp_path / "relay", FOR_DAYS) as relay:
        relay.answer_with(resolver)
        run(1, resolved_ms=TODAY - 10)
        assert days() == (3, [("complete", 0, False), ("open", 0, False)])

        run(2, resolved_ms=TODAY, losses=(loss,))
        code, text = audit()
        assert (code, "closed with losses" in text, "carrier" in text) == (1, True, True)
        assert "\x1b" not in text
        assert days("--accept-loss") == (0, [("complete", 1, False), ("lost", 0, True)])

    (row,) = read_table(spark.spark, open_folder(out), DAYS).where("state = 'lost'").collect()
    assert [PossibleLoss(*each) for each in row.losses] == [loss]


@pytest.fixture
def cluster(tmp_path):
    folder = tmp_path / "cluster"
    assert not main(["cluster", "init", "--relays=2", f"--topic={TOPIC}", f"--out={folder}"])
    for path in folder.glob("*/relay.toml"):
        config = tomlkit.parse(path.read_text())
        config["gateway"]["grpc_listen"] = "127.0.0.1:0"
        config["store"]["ttl_ms"] = 7 * MS_PER_DAY
        path.write_text(tomlkit.dumps(config))
    with closing(Cluster(folder, one_disk=True)) as made:
        yield made


def test_yesterday_is_complete_once_the_relay_with_its_last_order_is_back(
    spark, cluster, monkeypatch, capsys, eventually
):
    tmp_path = cluster.folder.parent
    out, token, clock = (
        tmp_path / "archive",
        cluster.folder / "app.token",
        Clock(tmp_path / "clock"),
    )
    yesterday = day_of(time.time_ns() // 10**6 - MS_PER_DAY)
    for module in ("audit", "ingest"):
        monkeypatch.setattr(
            f"luxrelay.cli.archive.{module}.open_session", lambda _: nullcontext(spark)
        )

    def at(number):
        return read_runtime(cluster.folder / f"relay-{number}/data")

    def order_at(*numbers, days_ago):
        """Run some relays with their clocks set back, and publish at each."""
        clock.advance(-days_ago * MS_PER_DAY - clock.shift_ms)
        cluster.start(*numbers, variables=clock.variables)
        for number in numbers:
            signer = LaneSigner(SigningKey.generate(), topic_namespace(TOPIC))
            with connect(at(number).gateway, token.read_text().strip()).client() as client:
                order = signer.sign(b"order", time.time_ns() // 10**6 + clock.shift_ms)
                assert client.publish([order])[0].stored
        for number in numbers:
            cluster.stop(number)

    def archive(*words, code=0):
        relay = f"--relay={at(1).grpc}", f"--token-file={token}"
        assert main(["archive", *words, f"--out={out}", "--json", *relay]) == code

    def audited(code=0):
        capsys.readouterr()
        archive("audit", code=code)
        said = json.loads(capsys.readouterr().out)
        return said["messages"], [day["state"] for day in said["days"][:3]]

    def stop_when_closed():
        try:
            eventually(lambda: saved_days(open_folder(out))[yesterday]["closed_at"], 150, every_s=1)
        finally:
            if callable(stop := signal.getsignal(signal.SIGTERM)):  # the service may have failed
                stop(signal.SIGTERM, None)

    order_at(1, 2, days_ago=2)
    order_at(2, days_ago=1)
    cluster.start(1)
    archive("ingest", "--allow-loss")  # else a first run waits until the relay has heard a peer
    assert audited(code=3)[1] == ["open", "open", "open"], saved_days(open_folder(out))

    cluster.start(2)
    threading.Thread(target=stop_when_closed, daemon=True).start()
    archive("ingest", "--every=1", "--derive-every=5")
    assert audited() == (3, ["unknown", "complete", "open"]), saved_days(open_folder(out))
    period = f"--topic={TOPIC}", "--since=yesterday", "--until=today"
    assert main(["archive", "prove", f"--out={out}", *period]) == 0
    export, said = capsys.readouterr()
    assert (export.count('"header"'), said.count("--stored-by")) == (1, 1)
    assert all(at(number).peer_id in said for number in (1, 2))


def test_ingest_fails_after_its_work_while_the_only_relay_of_a_topic_is_away(
    spark, tmp_path, monkeypatch, capsys
):
    def run(*words):
        relays = (f"--relay={x.address}" for x in (own, partner))
        code = main(
            ["archive", "ingest", f"--out={tmp_path / 'archive'}", "--json", *relays, *words]
        )
        said = json.loads(capsys.readouterr().out)
        return code, said["messages"], said["unservedNamespaces"]

    monkeypatch.setattr("luxrelay.cli.archive.ingest.open_session", lambda _: nullcontext(spark))
    with (
        bare_relay.bare_relay(tmp_path / "own", FOR_DAYS) as own,
        bare_relay.bare_relay(tmp_path / "partner", FOR_DAYS) as partner,
    ):
        partner.publish([TOPIC], 1)
        assert run() == (0, 1, 0)
        own.publish(["/firm/1/wages"], 1)
        partner.stop()
        assert run() == (1, 1, 1)
        assert run("--allow-loss") == (0, 0, 1)


def test_neither_ingest_nor_audit_passes_while_a_new_token_denies_a_topic(
    spark, tmp_path, monkeypatch, capsys
):
    def run(action, *words, asks=True):
        words += (f"--relay={stand.grpc}", f"--token-file={token}") * asks
        code = main(["archive", action, f"--out={tmp_path / 'archive'}", "--json", *words])
        return code, json.loads(capsys.readouterr().out)

    def renew(*topics):
        token.write_text(stand.token("read", topics=topics))

    for name in ("ingest", "audit"):
        monkeypatch.setattr(
            f"luxrelay.cli.archive.{name}.open_session", lambda _: nullcontext(spark)
        )
    token, wages = tmp_path / "token", "/firm/1/wages"
    stand = RunningGateway(tmp_path, CONFIG, named=[TOPIC, wages])
    try:
        for topic in (TOPIC, wages):
            store([stand], topic, [[1]])
        renew(TOPIC, wages)
        assert (run("ingest")[0], run("audit")[0]) == (0, 0)

        renew(TOPIC)
        store([stand], wages, [[], [2]])
        assert (run("audit")[0], run("ingest")[0]) == (1, 1)
        code, said = run("audit", asks=False)
        assert (code, said["denied"]) == (1, [{"topic": wages, "relay": stand.grpc}])

        renew(TOPIC, wages)
        assert run("ingest")[0] == 0
        code, said = run("audit")
        assert (code, said["messages"]) == (0, 3)

        renew(TOPIC)
        assert run("audit", "--accept-loss")[0] == 0
        assert (run("ingest")[0], run("audit")[0]) == (0, 0)
    finally:
        stand.stop()


def test_the_audit_does_not_pass_while_a_relay_is_being_refilled(spark, tmp_path):
    with bare_relay.bare_relay(tmp_path / "relay", FOR_DAYS) as relay:
        options = {"relays": [relay.address], "out": tmp_path / "archive"}
        relay.publish([TOPIC], 4)
        ingest(spark, **options, derived=False)

        relay.server.report_readiness(lambda: False)
        report = completeness.audit(spark, **options)
        assert (report.complete, report.unready) == (False, (relay.address,))
        with pytest.raises(ArchiveArgumentError, match="once they are ready"):
            completeness.audit(spark, **options, accept_loss=True)

        relay.server.report_readiness(lambda: True)
        assert completeness.audit(spark, **options).complete
