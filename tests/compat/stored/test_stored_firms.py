"""The saved roster, a retired erase key and remembered peers stay in force."""

import json
import shutil
from pathlib import Path
from urllib.request import urlopen

import pytest
from ports import held_port

from luxrelay.client import Client

from .recorded import stored_since

pytestmark = [
    pytest.mark.slow,
    stored_since("625272d3"),
]
ROOM = "/chat/1/room"


def test_a_removed_member_stays_out_and_the_steward_goes_on(stored, cli, eventually, monkeypatch):
    """The configured roster is older than the removal."""
    monkeypatch.chdir("firms/member")

    def status():
        return cli("consortium", "status", "--config=relay.toml")

    def members():
        """Not from the text, where a possible loss may name a member that has just gone."""
        shown = json.loads(cli("consortium", "status", "--config=relay.toml", "--json"))
        return {each["member"] for each in shown["relays"]}

    with stored.running_relay(eventually, "firms/member"):
        assert ("carrier" in status(), "removed" in status()) == (True, False)
        cli("consortium", "remove", "carrier")
        shutil.copy("freight.roster", "configured")
        eventually(lambda: members() == {"shipper"})


def test_the_order_of_a_retired_key_erases_in_a_restored_store(stored, cli, eventually):
    member = Path("firms/member")
    shutil.rmtree(member / "data/store")
    cli("store", "import", "restored", member / "backup.jsonl")
    assert len(cli("store", "export", "restored").splitlines()) == 2
    shutil.move("restored/store", member / "data/store")

    with (
        stored.running_relay(eventually, member) as relay,
        Client(relay.gateway, stored.expected["firms"]["tokens"]["app"]) as client,
    ):
        eventually(lambda: [each.text for each in client.history(ROOM)] == ["kept"])


def test_a_relay_dials_the_peer_that_it_remembers(stored, eventually):
    expected, address = stored.expected["firms"], f"/ip4/127.0.0.1/tcp/{held_port()}"
    # The port of the recording may be in use here.
    for name, old in (
        ("seed/relay.toml", "/ip4/127.0.0.1/tcp/0"),
        ("joiner/data/peers.json", expected["seedAddress"]),
    ):
        path = Path("firms", name)
        path.write_text(path.read_text().replace(old, address))
    for path in Path("firms/seed/relay.toml"), Path("firms/joiner/relay.toml"):
        # 0.8.0's upgrade step for a relay of the open network without `bootstrap`.
        if "open = true" not in (text := path.read_text()):
            path.write_text(text.replace("[gossip]\n", "[gossip]\nopen = true\n"))

    def meshes():
        with urlopen(f"http://{joiner.http}/status", timeout=60) as answer:
            return json.load(answer)["mesh"]

    with (
        stored.running_relay(eventually, "firms/seed"),
        stored.running_relay(eventually, "firms/joiner") as joiner,
    ):
        eventually(lambda: any(meshes().values()))
