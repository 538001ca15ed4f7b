"""Two firms prove a period to an auditor, with the commands alone."""

import json
import re
import shlex
import signal
from contextlib import closing
from functools import partial
from random import Random

import pytest
from forked import run_command
from partner_lies import now_ms
from tests.history.firms import Firms
from tests.history.relays import wait_for

from luxrelay.bus import MsgHeader, topic_namespace
from luxrelay.bus.seals.collect import SealRequest, seal_parts
from luxrelay.bus.seals.seal import SealPeriod
from luxrelay.errors import SyncRemoteError
from luxrelay.node.folder import read_runtime
from luxrelay.sync.rpc.client import RelaySyncClient
from luxrelay.sync.rpc.seal_calls import ask_seal

pytestmark = pytest.mark.slow
ORDERS, PRIVATE = "/freight/1/orders", "/shipper/1/own"


class Scene:
    """A shipper with two relays and a carrier, after a period with a restart has closed."""

    def __init__(self, firms):
        self.firms, self.folder = firms, firms.folder
        self.first, self.second = firms.found("shipper", 2)
        (self.north,) = firms.found("north")
        self.second.set("gossip", carry="open")
        self.first.set("gateway", grpc_listen="127.0.0.1:0")
        firms.start(*firms.relays)
        self.token = firms.folder / "shipper" / "app.token"
        self.since_ms = self._known_since()
        with self.first.application() as shipper, self.north.application() as carrier:
            shipper.publish(PRIVATE, b"wages")
            for number in range(3):
                shipper.publish(ORDERS, b"order %d" % number)
            self.north.end(signal.SIGTERM), firms.start(self.north)
            carrier.publish(ORDERS, Random(1).randbytes(200_000))
            self.last = carrier.publish(ORDERS, b"damaged in transit")
        with self.second.application(pack=True) as packer:
            for number in range(50):
                packer.send(ORDERS, b"scan %d" % number)
        self.until_ms = now_ms() + 1
        with self.first.application() as late:
            late.publish(ORDERS, b"after the period")
        self.export = self.prove()

    def _known_since(self):
        def is_known():
            for relay in self.firms.relays:
                with relay.application() as client:
                    found = client.resolved(ORDERS, now_ms() - 1000, members=["shipper", "north"])
                    if found.state != "open" or found.reason:
                        return False
            return True

        wait_for(is_known, "the first reports", 120)
        return now_ms()

    def prove(self, *words, topic=ORDERS, at=None, token=None):
        period = "--since", self.since_ms, "--until", self.until_ms
        relay = "--gateway", (at or self.first).url, "--token-file", token or self.token
        return run_command("prove", topic, *period, *relay, "--wait", 200, *words, timeout=300)

    def verify(self, text, *words):
        """Run the command that `prove` has printed."""
        (file := self.folder / "day.proof").write_text(text)
        printed = shlex.split(self.export.stderr.splitlines()[-1])
        return run_command(*(file if x == "FILE" else x for x in printed[1:]), *words)


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    with closing(Firms(tmp_path_factory.mktemp("seals"))) as firms:
        yield Scene(firms)


def test_two_firms_prove_a_period_and_neither_can_change_it(scene):
    """One test, because its period takes 35 s to close, and its last steps spoil it."""
    for step in (
        the_export_verifies_against_both_firms,
        a_dropped_message_is_named,
        a_private_topic_has_only_its_firms_seals,
        an_unused_topic_is_proven_empty_by_both,
        a_period_before_the_first_start_gets_a_later_one,
        a_token_needs_the_topic,
        the_sync_port_passes_on_a_partners_seal,
        an_erased_record_leaves_the_rest_of_its_pack,
        an_erased_message_has_its_own_exit_code,
        an_absent_partner_is_named,
    ):
        step(scene)


def the_export_verifies_against_both_firms(scene):
    assert scene.export.returncode == 0, scene.export.stderr
    theirs = scene.prove(at=scene.north)
    (kept := scene.folder / "day.seals").write_text(scene.prove("--seals-only").stdout)
    assert "header" not in kept.read_text()
    assert scene.verify(kept.read_text(), "--seals-only").returncode == 0
    for text in scene.export.stdout, theirs.stdout:
        assert b"after the period".hex() not in text
        done = scene.verify(text, "--seals", kept, "--json")
        assert done.returncode == 0, done.stdout + done.stderr
        signers = {each["signer"] for each in json.loads(done.stdout)["seals"]}
        assert signers == {each.peer_id for each in scene.firms.relays}
    omitted = scene.prove("--without-payload")
    assert (omitted.returncode, scene.verify(omitted.stdout).returncode) == (0, 6)


def a_dropped_message_is_named(scene):
    lines = scene.export.stdout.splitlines(keepends=True)
    (line,) = (each for each in lines if b"damaged in transit".hex() in each)
    sender = MsgHeader.decode(bytes.fromhex(json.loads(line)["header"][2:])).sender_address
    done = scene.verify("".join(each for each in lines if each != line))
    assert done.returncode == 1
    assert f"{scene.north.peer_id} lists sequence 2 of sender {sender.hex()}" in done.stdout


def a_private_topic_has_only_its_firms_seals(scene):
    done = scene.prove(topic=PRIVATE)
    assert done.returncode == 0, done.stderr
    assert scene.north.peer_id not in done.stdout + done.stderr


def an_unused_topic_is_proven_empty_by_both(scene):
    done = scene.prove(topic="/freight/1/unused")
    assert done.returncode == 0, done.stderr
    assert all(each.peer_id in done.stdout for each in scene.firms.relays)


def a_period_before_the_first_start_gets_a_later_one(scene):
    done = scene.prove("--since", scene.since_ms - 3_600_000)
    assert (done.returncode, "not shared" in done.stderr) == (5, False)
    (since,) = re.findall(r"export it with --since (\S+)", done.stderr)
    assert scene.prove("--since", since).returncode == 0


def a_token_needs_the_topic(scene):
    token, config = scene.folder / "auditor.token", f"--config={scene.first.config}"
    words = "--scope=read", "--read-topic-prefix=/freight/", config, f"--out={token}"
    assert not run_command("node", "token", "new", "auditor", *words).returncode
    wait_for(lambda: scene.prove(token=token).returncode == 0, "the new token")
    refused = scene.prove(topic=PRIVATE, token=token)
    assert (refused.returncode, refused.stdout) == (1, "")
    address = read_runtime(scene.first.folder / "data").grpc
    with RelaySyncClient(address, token=token.read_text().strip()) as client:
        assert ask_seal(client, request_of(scene)).note
        with pytest.raises(SyncRemoteError, match="token"):
            ask_seal(client, request_of(scene, PRIVATE))


def request_of(scene, topic=ORDERS, signer=""):
    period = next(SealPeriod(scene.since_ms, scene.until_ms).days())
    return SealRequest(topic_namespace(topic), period, signer)


def the_sync_port_passes_on_a_partners_seal(scene):
    with RelaySyncClient(scene.second.sync) as client:
        request = request_of(scene, signer=scene.north.peer_id)
        ((answer, _, seal),) = seal_parts(partial(ask_seal, client), request)
        assert (answer.signers[scene.north.peer_id], seal.has_retries) == ("north", False)
        ((_, _, nameless),) = seal_parts(
            partial(ask_seal, client), request_of(scene, "/freight/new")
        )
        assert [each.kind for each in nameless.doubts] == ["unknown"]
        with pytest.raises(SyncRemoteError, match="no seal of"):
            ask_seal(client, request_of(scene, PRIVATE, scene.north.peer_id))


def an_erased_record_leaves_the_rest_of_its_pack(scene):
    before, after = scene.folder / "before.jsonl", scene.folder / "after.jsonl"
    assert scene.verify(scene.export.stdout, "--records", before).returncode == 0
    lines = before.read_text().splitlines()
    gone = next(each for each in lines if json.loads(each)["index"])
    assert scene.first.erase("--message", json.loads(gone)["contentId"]).returncode == 0
    done = scene.prove()
    assert (done.returncode, "erased     1 packed record" in done.stderr) == (0, True), done.stderr
    assert scene.verify(done.stdout, *done.stderr.split()[-2:]).returncode == 0
    assert scene.verify(done.stdout, "--records", after).returncode == 6
    assert not after.exists()
    assert scene.verify(done.stdout, "--records", after, "--allow-erased").returncode == 6
    assert after.read_text().splitlines() == [each for each in lines if each != gone]


def an_erased_message_has_its_own_exit_code(scene):
    assert scene.first.erase("--message", scene.last.content_id.hex()).returncode == 0
    done = scene.prove()
    assert b"damaged in transit".hex() not in done.stdout
    assert (done.returncode, scene.verify(done.stdout).returncode) == (0, 6), done.stderr
    assert scene.verify(done.stdout, *done.stderr.split()[-2:]).returncode == 0


def an_absent_partner_is_named(scene):
    scene.north.end()
    done = scene.prove()
    assert done.returncode == 1
    assert f"no seal of {scene.north.peer_id}" in done.stderr
