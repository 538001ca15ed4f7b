"""Real chat crosses between two firms and expires at both; one archive then proves all of it.

``LUXRELAY_CHAT_FILE`` names the chat messages, and ``LUXRELAY_CHAT_LINES`` takes only the first.
"""

import gzip
import json
import os
import subprocess
import sys
import time
from contextlib import closing, nullcontext
from itertools import islice
from pathlib import Path

import pytest
from deltalake import DeltaTable
from tests.history.shared_clock import Clock
from two_firms import FIRMS, TwoFirms, now_ms

from luxrelay.bus import sender_address
from luxrelay.cli.main import main
from luxrelay.spark.rows.schema import MS_PER_DAY
from luxrelay.sync import RelaySyncClient

DATA = Path(os.environ.get("LUXRELAY_CHAT_FILE", ""))
LINES = int(os.environ.get("LUXRELAY_CHAT_LINES", "1000000"))
CHAT = "/chat/1/ubuntu"
pytestmark = [
    pytest.mark.spark,
    pytest.mark.slow,
    pytest.mark.long,
    pytest.mark.skipif(not DATA.is_file(), reason="LUXRELAY_CHAT_FILE names no file"),
]


def command(*words, output=subprocess.PIPE):
    done = subprocess.run(
        [sys.executable, "-m", "luxrelay", *map(str, words)],
        stdout=output,
        stderr=subprocess.PIPE,
        text=True,
        timeout=900,
        check=False,
    )
    return done.returncode, (done.stdout or "") + done.stderr


def test_an_export_verifies_against_both_firms_and_not_without_a_last_message(
    spark, tmp_path, monkeypatch, capsys, eventually
):
    out = tmp_path / "archive"
    for module in ("audit", "ingest"):
        name = f"luxrelay.cli.archive.{module}.open_session"
        monkeypatch.setattr(name, lambda _: nullcontext(spark))
    with gzip.open(DATA, "rt", encoding="utf-8") as file:
        chat = [(x["sender"], x["text"]) for x in map(json.loads, islice(file, LINES))]

    def stored(firm):
        with RelaySyncClient(firms.at(firm).sync) as client:
            return sum(bool(head.earliest_seq) for head in client.list_heads())

    with closing(TwoFirms(tmp_path, CHAT, capsys)) as firms:
        firms.start()
        time.sleep(firms.UNKNOWN_S)
        since_ms = now_ms()
        for number, firm in enumerate(FIRMS):
            firms.publish(firm, (x for x in chat if int(x[0][-1]) % 2 == number))
        firms.await_closed(since_ms, until_ms := now_ms() + 1)
        assert [*map(stored, FIRMS)] == [len(firms.signers)] * 2
        relay = f"--relay={firms.at('shipper').grpc}", f"--token-file={firms.token_file('shipper')}"
        assert not main(["archive", "ingest", f"--out={out}", *relay])

        keys = [f"--stored-by={firms.at(firm).peer_id}" for firm in FIRMS]
        for cluster in firms.clusters.values():
            cluster.stop(1)
        (clock := Clock(tmp_path / "clock")).advance(8 * MS_PER_DAY)  # past the default retention
        firms.start(clock.variables)
        eventually(lambda: not any(map(stored, FIRMS)), 300, every_s=1)

    period = f"--topic={CHAT}", f"--since={since_ms}", f"--until={until_ms}"

    def exported(name):
        with (tmp_path / name).open("wb") as file:
            code, _ = command("archive", "prove", f"--out={out}", *period, output=file)
        checked, text = command("verify", tmp_path / name, *period, *keys, "--json")
        assert checked == code, text
        return code, json.loads(text)

    def audited():
        capsys.readouterr()
        code = main(["archive", "audit", f"--out={out}", "--json"])
        days = json.loads(capsys.readouterr().out)["days"]
        return code, [x for day in days for x in day["seals"]["differences"]]

    code, verdict = exported("chat.proof")
    assert (code, verdict["state"], verdict["messages"]) == (0, "verified", len(chat))
    assert audited() == (0, [])

    sender = chat[len(chat) // 2][0]
    address = "0x" + sender_address(firms.signers[sender][0].public_field).hex()
    last = sum(name == sender for name, _ in chat)
    DeltaTable(out / "messages").delete(f"sender_address = X'{address[2:]}' AND seq = {last}")
    expected = [("missing", address, [[last, last]])] * 2
    code, verdict = exported("shortened.proof")
    for found, faults in (code, verdict["faults"]), audited():
        assert (found, [(x["kind"], x["senderAddress"], x["sequences"]) for x in faults]) == (
            1,
            expected,
        )
    print(f"{len(chat):,} messages of {len(firms.signers):,} senders; verify", *period, *keys)
