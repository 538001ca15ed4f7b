"""Why nothing arrives, as doctor, receipts and the log of real nodes tell it."""

import fcntl
import json
import re
import shlex
import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from luxrelay.bus import SigningKey, lane, topic_namespace
from luxrelay.bus.policy import default_policy
from luxrelay.cli.main import main
from luxrelay.client import LaneSigner, RelayClient
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.store import RelayStore
from luxrelay.node.store.durability.folder import MARKER

pytestmark = [pytest.mark.slow, pytest.mark.regression, pytest.mark.usefixtures("open_relays")]
PAGE = Path(__file__).resolve().parents[3] / "docs" / "how-to" / "troubleshoot.md"
TOPIC = "/chat/1/room"
PARENT = topic_namespace(TOPIC)
GATEWAY = {"listen": "127.0.0.1:0", "admin_listen": ""}
Doctor = Callable[..., str]
Maker = Callable[[str], Any]


@pytest.fixture
def doctor(capsys: pytest.CaptureFixture[str]) -> Doctor:
    """Runs the command; gives what it printed, with single spaces."""

    def run(*words: object) -> str:
        code = main(["doctor", *map(str, words)])
        said = re.sub(" +", " ", capsys.readouterr().out)
        assert code == any(line.startswith("fail ") for line in said.splitlines()), said
        return said

    return run


@pytest.fixture(scope="module")
def relay(module_node: Any) -> Any:
    """A running relay of two topics with a low rate."""
    module_node.topics.append("/second")
    module_node.sections["gateway"] = GATEWAY
    module_node.sections["limits"] |= {"sender_messages_per_s": 1, "burst_s": 3}
    module_node.gateway = module_node.start().gateway
    module_node.token, _ = TokenFile(module_node.folder / "data", 8).new("t", ["publish"], 0)
    return module_node


def last_reason(relay: Any, signer: LaneSigner, count: int = 1, ahead_ms: int = 0) -> str:
    """Publish; return the reason of the last receipt."""
    now_ms = time.time_ns() // 1_000_000 + ahead_ms
    with RelayClient(relay.gateway, token=relay.token) as client:
        return [
            e.reason for e in client.publish([signer.sign(b"x", now_ms) for _ in range(count)])
        ][-1]


def test_receipt_log_and_doctor_give_one_reason(
    relay: Any, doctor: Doctor, eventually: Callable[..., Any]
) -> None:
    """Topic, policy, sequence, clock and rate, each with what was found and expected."""
    key, other, second = (
        SigningKey.generate(),
        topic_namespace("/other"),
        topic_namespace("/second"),
    )
    in_force = default_policy(PARENT).policy_hash.hex()[:16]
    reasons = {
        f"does not carry {other.hex()}": last_reason(relay, LaneSigner(key, other)),
        f"header has {'07' * 8}, .* has {in_force}": last_reason(
            relay, LaneSigner(key, PARENT, policy_hash=b"\7" * 32)
        ),
        f"it is {2**60:,}, the lane is complete up to 0, and at most": last_reason(
            relay, LaneSigner(key, PARENT, next_seq=2**60)
        ),
        r"3,\d{3}.\d s ahead of this relay's clock, at most 30 s": last_reason(
            relay, LaneSigner(key, PARENT), 1, 3_600_000
        ),
        r"sender's rate is used up: 1 messages/s, burst 3; again in": last_reason(
            relay, LaneSigner(key, second), 20
        ),
    }

    def all_in(text: str) -> bool:
        return all(re.search(each, text) for each in reasons)

    assert all(re.search(words, reason) for words, reason in reasons.items()), reasons
    eventually(lambda: all_in((relay.folder / "log").read_text()), 30)
    eventually(lambda: all_in(doctor("--gateway", relay.gateway)), 30)
    said = doctor("--config", relay.config)
    assert "note refusals 1 at publish in the last minute" in said
    assert "ok rates sender 1/s (burst 3)" in said
    assert "fail " not in said


def test_what_a_client_expects_is_compared(
    relay: Any, doctor: Doctor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Topic, network, policy hash and positions; the page's commands as they stand."""
    key, asked = SigningKey.generate(), ("--gateway", relay.gateway)
    assert not last_reason(relay, LaneSigner(key, PARENT, next_seq=3))
    own = lane(PARENT, key.public_field).hex()
    (tmp_path / "room.json").write_text(json.dumps({own: 41}))
    monkeypatch.chdir(tmp_path)
    page = (
        PAGE.read_text()
        .replace("127.0.0.1:9643", relay.gateway)
        .replace("relay.toml", str(relay.config))
    )
    said = "".join(
        doctor(*shlex.split(each)) for each in re.findall(r"    luxrelay doctor (.*)", page)
    )

    assert (
        f"fail positions 1 of 1 are ahead of the relay: {own[:12]} is at 41, the relay at 3" in said
    )
    assert f"1 with a gap: {own[:12]} is complete up to 0 of 3" in said
    assert re.search(
        f"fail topic /chat/1/rom .* carries 2: .*{TOPIC}", doctor(*asked, "--topic", "/chat/1/rom")
    )
    assert "fail network the relay belongs to 'test', not 'main'" in doctor(
        *asked, "--network", "main"
    )
    assert "fail policy" in doctor(*asked, "--topic", TOPIC, "--policy-hash", "07" * 32)
    assert "1 more were not checked" in doctor(*asked, "--topics-max", 1)
    edited = relay.config.with_name("edited.toml")
    edited.write_text(relay.config.read_text() + f'policy_hash = "{"07" * 32}"\n')
    assert "fail policy /second has" in doctor("--config", edited)
    with RelayClient(relay.gateway) as client:
        assert client.described("/v1/status")["catch_up"]["complete"] is None


def test_the_context_and_the_file_of_sub(
    relay: Any, doctor: Doctor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A topic alone is enough where `sub` needs no more."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    saved = str(tmp_path / "position.json")
    assert not last_reason(relay, LaneSigner(SigningKey.generate(), topic_namespace("/second")))
    assert main(["context", "add", "here", relay.gateway]) == main(["context", "use", "here"]) == 0
    assert main(["sub", "/second", "--position", saved, "--count", "1"]) == 0

    assert "ok positions" in doctor("--topic", "/second", "--position", saved)


def test_another_network_is_named_on_both_sides(
    new_node: Maker, doctor: Doctor, eventually: Callable[..., Any]
) -> None:
    """Also without a gateway; and a peer of the same network that lacks the topic."""
    one, other, third = new_node("one"), new_node("other"), new_node("third")
    other.sections["node"]["network"] = "main"
    other.sections["gossip"]["peers"] = third.sections["gossip"]["peers"] = list(one.start().gossip)
    other.start()

    def told(node: Any, words: str) -> str:
        eventually(lambda: f"and one was refused: {words}" in (node.folder / "log").read_text(), 60)
        said = doctor("--config", node.config)
        assert f"fail network a peer was refused: {words}" in said
        return said

    told(one, "it is of network 'main', not 'test'")
    assert "fail peers 0 connected, 1 configured" in told(
        other, "it is of network 'test', not 'main'"
    )
    third.topics = ["/third"]
    third.start()
    eventually(
        lambda: f"note topic {TOPIC} is carried; 0 of 1 peers" in doctor("--config", one.config)
    )


def test_a_file_whose_node_does_not_run(new_node: Maker, doctor: Doctor) -> None:
    """Peers are dialled; what `node run` refuses is refused here and by `node check`."""
    node = new_node("relay")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        node.sections["sync"]["peers"] = [f"127.0.0.1:{closed.getsockname()[1]}"]
        node.write_config()
        said = doctor("--config", node.config)
    assert re.search(r"note peer 127.0.0.1:\d+: Connection refused", said)
    assert "fail node no running relay was found" in said
    text = node.config.read_text()
    for wrong in (
        text.replace("[sync]", '[sync]\ntls_certificate = "no.pem"\ntls_key = "no.key"'),
        text.replace("/ip4/127.0.0.1/", "/dns4/localhost/"),
        text + 'policy_file = "no.policy"\n',
        text.replace("[gossip]", "[gossip]\nglobal_topics = []") + "headers_only = true\n",
    ):
        node.config.write_text(wrong)
        assert "fail configuration" in doctor("--config", node.config)
        assert main(["node", "check", "--config", str(node.config)]) == 1


def test_a_relay_that_is_opening_its_store_is_not_called_absent(
    new_node: Maker, doctor: Doctor
) -> None:
    node = new_node("relay")
    node.start()
    node.stop()
    with (node.folder / "data" / "store" / MARKER).open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        said = doctor("--config", node.config)
    assert "has the store open: a relay that is still starting" in said
    assert "node run" not in said


@pytest.mark.parametrize("section", ["gossip", "sync", "http", "gateway"])
def test_every_listener_refuses_in_one_form(new_node: Maker, section: str) -> None:
    """An address of another machine is not blamed on a process that holds the port."""
    node = new_node("relay")
    node.sections["gateway"] = {**GATEWAY, "behind_proxy": True}
    node.sections[section]["listen"] = (
        ["/ip4/203.0.113.9/tcp/9640"] if section == "gossip" else "203.0.113.9:9640"
    )
    node.write_config()
    code, said = node.run_to_end()

    assert code == 1
    assert re.search(rf"cannot listen: .*\[{section}\] listen; give an address of this", said), said


def test_a_store_in_place_of_its_data_folder(new_node: Maker) -> None:
    """Who has just restored one is not told to choose an empty folder."""
    node = new_node("relay")
    node.write_config()
    RelayStore.open(node.folder / "data", now_ms=time.time_ns() // 1_000_000).close()

    assert "this is a store, not the data folder around it" in node.run_to_end()[1]
