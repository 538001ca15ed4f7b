"""History shows both messages of a sequence that was signed twice, and doubts an empty page."""

import json
import shutil
import subprocess
from datetime import UTC, datetime
from pathlib import Path

import pytest
from ports import held_port

from luxrelay import Client, Last
from luxrelay.bus import MsgHeader, SigningKey
from luxrelay.cli.main import main
from luxrelay.client import LaneSigner, calls
from luxrelay.node.store.displaced import limits
from luxrelay.sync.messages import WireMessage

from .conftest import PARENT, TOPIC, now_ms
from .test_contested_slots import Slot

pytestmark = pytest.mark.slow
TYPESCRIPT = Path(__file__).parents[3] / "clients/js/dist/index.js"
PAGES = """
const [module, address, topic] = process.argv.slice(1);
const { Client, connect } = await import(module);
const [client, texts] = [new Client(connect(address)), []];
let [before, contested] = [undefined, 0];
do {
  const page = await client.history(topic, { limit: 3, before });
  texts.unshift(...page.messages.map(({ text }) => text));
  [before, contested] = [page.cursor, contested + (page.contested?.length ?? 0)];
} while (before);
console.log(JSON.stringify([texts, contested]));
"""


def begin_twice(stand):
    """Store a lane that begins again after 8 messages, and reaches 10; return all texts by time."""
    key, began, texts = SigningKey.generate(), now_ms() - 1000, []
    for run, count in enumerate((8, 10)):
        signer = LaneSigner(key, PARENT)
        for number in range(count):
            texts.append(f"{run}-{number}".ljust(40_000 if number % 3 else 0))
            signed = signer.sign(texts[-1].encode(), began + len(texts))
            stand.ingest.history(PARENT, [WireMessage(signed.header, signed.blob)])
    return texts


@pytest.mark.parametrize("limit", [1, 3, 50])
def test_pages_have_every_message_once_in_order(stand_with, limit):
    stand = stand_with(page_bytes_max=100_000)
    texts = begin_twice(stand)
    with Client(stand.address) as client:
        pages = [client.history(TOPIC, limit)]
        while pages[0].cursor:
            pages.insert(0, client.history(TOPIC, limit, pages[0].cursor))

    assert [message.text for page in pages for message in page] == texts
    assert [header.seq for page in pages for header in page.contested] == [*range(1, 9)] * 2
    assert not any(page.gaps or page.incomplete or len(page) > limit for page in pages)


@pytest.mark.skipif(not (TYPESCRIPT.exists() and shutil.which("node")), reason="needs make npm")
def test_so_have_those_of_the_typescript_client(stand):
    texts = begin_twice(stand)
    words = ["node", "--input-type=module", "-e", PAGES, TYPESCRIPT, stand.address, TOPIC]

    assert json.loads(subprocess.check_output(words, timeout=120)) == [texts, 16]


def test_a_page_that_was_not_asked_for_both_says_that_there_is_another(stand):
    slot = Slot(stand)
    slot.bring(slot.loser, slot.winner)
    with stand.client() as client:
        page = client.call(calls.history(PARENT, 50, "", client.checks))

    assert ([each.blob for each in page.messages], page.contested) == ([slot.winner.blob], True)


def test_what_the_relay_has_not_kept_is_a_gap(stand, monkeypatch):
    monkeypatch.setattr(limits, "BYTES_MAX", 100_000)
    texts = begin_twice(stand)
    with Client(stand.address) as client:
        page = client.history(TOPIC)

    (gap,) = (each for each in page.gaps if each.reason == "displaced")
    lacking = [int(text[2:]) + 1 for text in {*texts} - {each.text for each in page}]
    assert gap.first <= min(lacking) <= max(lacking) <= gap.last


@pytest.mark.parametrize("start", ["last", "since"])
def test_a_subscription_starts_at_a_displaced_message(stand, start):
    slot = next(x for x in iter(lambda: Slot(stand), None) if x.loser is x.newer)
    slot.bring(slot.older, slot.newer)
    # Another sender has the newest message of the index.
    other = next(
        x
        for x in iter(lambda: LaneSigner(SigningKey.generate(), PARENT), None)
        if x.namespace_id > MsgHeader.decode(slot.older.header).namespace_id
    )
    slot.bring(other.sign(b"other", slot.signed_at))
    moment = datetime.fromtimestamp(
        (MsgHeader.decode(slot.newer.header).timestamp + 0.1) / 1000, UTC
    )
    with Client(stand.address) as client:
        reader = client.subscribe(TOPIC, start=Last(1) if start == "last" else moment)
        assert b"new" in (each.payload for each in iter(lambda: reader.receive(120), None))


def test_the_command_lists_both(stand_with, capsys):
    stand = stand_with(grpc_listen="127.0.0.1:0")
    assert stand.grpc  # or the command would ask its default address
    slot = Slot(stand)
    slot.bring(slot.older, slot.newer)

    assert main(["query", "--relay", stand.grpc, "--topic", TOPIC, "--lanes"]) == 0

    said = capsys.readouterr()
    assert all(word in said.out for word in ("old", "new"))
    assert "signed twice" in said.err


def test_an_empty_page_needs_a_second_relay_if_one_is_listed(stand_with):
    one, two, down = stand_with().address, stand_with().address, f"127.0.0.1:{held_port()}"
    for relays, is_doubted in ([one], False), ([one, down, two], False), ([down, one], True):
        with Client(relays) as client:
            assert bool(client.history(TOPIC).incomplete) is is_doubted
