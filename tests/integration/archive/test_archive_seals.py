"""The seals of real relays go through ingest, audit, erasure and retention."""

import json
import time
from contextlib import closing, nullcontext

import pytest
import tomlkit
from clusters import Cluster
from deltalake import DeltaTable
from tests.history.shared_clock import Clock

from luxrelay import Client, connect
from luxrelay.archive import erase, ingest, retain
from luxrelay.bus import SigningKey, sender_address, topic_namespace
from luxrelay.cli.main import main
from luxrelay.client import LaneSigner
from luxrelay.node.folder import read_runtime
from luxrelay.spark.rows.schema import MS_PER_DAY

pytestmark = [pytest.mark.spark, pytest.mark.slow]
TOPIC = "/freight/1/orders"


@pytest.mark.long
def test_a_sealed_day_is_proven_until_it_is_changed_erased_or_retired(
    spark, tmp_path, monkeypatch, capsys
):
    folder, out, clock = tmp_path / "cluster", tmp_path / "archive", Clock(tmp_path / "clock")
    assert not main(["cluster", "init", "--relays=2", f"--topic={TOPIC}", f"--out={folder}"])
    for path in folder.glob("*/relay.toml"):
        config = tomlkit.parse(path.read_text())
        config["store"]["ttl_ms"] = 7 * MS_PER_DAY
        path.write_text(tomlkit.dumps(config))
    monkeypatch.setattr("luxrelay.cli.archive.audit.open_session", lambda _: nullcontext(spark))
    keys, now_ms = [SigningKey.generate() for _ in range(2)], time.time_ns() // 10**6
    since_ms = (now_ms // MS_PER_DAY - 2) * MS_PER_DAY
    erased, dropped = (sender_address(each.public_field) for each in keys)

    def run(*words):
        capsys.readouterr()
        return main(["archive", *words, f"--out={out}"]), *capsys.readouterr()

    def prove():
        return run("prove", f"--topic={TOPIC}", f"--since={since_ms}", "--until=yesterday")

    with closing(Cluster(folder)) as cluster:
        for hour, senders in (-12, []), (12, keys):
            clock.advance(since_ms + hour * 3_600_000 - now_ms - clock.shift_ms)
            cluster.start(1, 2, variables=clock.variables)
            at, token = read_runtime(folder / "relay-1/data"), (folder / "app.token").read_text()
            with connect(at.gateway, token.strip()).client() as client:
                for key in senders:
                    signer = LaneSigner(key, topic_namespace(TOPIC))
                    order = signer.sign(b"order", time.time_ns() // 10**6 + clock.shift_ms)
                    assert client.publish([order])[0].stored
            cluster.stop(1)
            cluster.stop(2)
        cluster.start(1, 2)
        at = read_runtime(folder / "relay-1/data")
        with Client(connect(at.gateway, token.strip())) as client:
            assert client.resolved(TOPIC, since_ms, since_ms + MS_PER_DAY, timeout_s=120).complete
        ingest(spark, relays=[at.sync], out=out, derived=False)
        code, _, said = prove()
        assert code == 0, said

        erase(spark, out=out, senders=[erased])
        assert prove()[0] == 6
        change = f"sender_address = X'{dropped.hex()}'"
        DeltaTable(out / "messages").update({"blob": "X'00'"}, predicate=change)
        code, text, _ = run("audit")
        assert (code, dropped.hex() in text, erased.hex() in text) == (1, True, False)
        code, text, _ = run("audit", f"--relay={at.sync}", "--accept-loss", "--json")
        (difference,) = (x for day in json.loads(text)["days"] for x in day["seals"]["differences"])
        assert (code, difference["kind"], difference["accepted"]) == (0, "invalid", True)

    retain(spark, out=out, now_ms=since_ms + 31 * MS_PER_DAY)
    code, _, said = prove()
    assert (code, "`retain` has deleted" in said) == (1, True)
