"""Ingest saves what a relay says of each day, and the audit's command reports it."""

import json
import time
from contextlib import nullcontext
from functools import partial
from unittest.mock import Mock

import bare_relay
import pytest

from luxrelay._model.resolution import PossibleLoss, Resolution
from luxrelay.archive import ingest
from luxrelay.archive.rows.schema import DAYS, MS_PER_DAY
from luxrelay.archive.tables.commits import read_table
from luxrelay.archive.tables.folder import open_folder
from luxrelay.cli.main import main
from luxrelay.store import RelayStoreConfig
from luxrelay.sync import RelaySyncServer

pytestmark = [pytest.mark.spark, pytest.mark.slow, pytest.mark.long]
FOR_DAYS = RelayStoreConfig(cold_store_ttl_ms=3 * MS_PER_DAY, retention_window_ms=3 * MS_PER_DAY)
TOPIC = "/freight/1/orders"
TODAY = bare_relay.SIGNED_MS // MS_PER_DAY * MS_PER_DAY


def test_only_a_day_with_losses_fails_the_audit(spark, tmp_path, monkeypatch, capsys):
    resolver, out = Mock(), tmp_path / "archive"
    monkeypatch.setattr(bare_relay, "RelaySyncServer", partial(RelaySyncServer, resolver=resolver))
    monkeypatch.setattr("luxrelay.cli.archive_audit.open_session", lambda _: nullcontext(spark))
    said = partial(Resolution, state="open", known_since_ms=TODAY - 2 * MS_PER_DAY)
    loss = PossibleLoss("carrier\x1b[2J", TOPIC, TODAY - 9, TODAY, "deleted")

    def run(seq, **answer):
        resolver.ask.return_value = said(**answer)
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
        run(1, resolved_ms=TODAY - 10)
        assert days() == (0, [("complete", 0, False), ("open", 0, False)])

        run(2, resolved_ms=TODAY, losses=(loss,))
        code, text = audit()
        assert (code, "closed with losses" in text, "carrier" in text) == (1, True, True)
        assert "\x1b" not in text
        assert days("--accept-loss") == (0, [("complete", 1, False), ("lost", 0, True)])

    (row,) = read_table(spark.spark, open_folder(out), DAYS).where("state = 'lost'").collect()
    assert [PossibleLoss(*each) for each in row.losses] == [loss]
