"""Erasure beside the relays and publishers of earlier releases."""

import json
import os
import socket
import subprocess
import sys
import threading
from contextlib import closing, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from forked import run_command
from tests.history.relays import Cluster
from tests.interop.test_old_node import source_of

from luxrelay import Client, connect

pytestmark = [pytest.mark.interop, pytest.mark.slow]
TOPIC = "/chat/1/room"
PUBLISHER = """
import sys
from luxrelay import Publisher, connect
with Publisher(sys.argv[1], relay=connect(sys.argv[2], sys.argv[3])) as publisher:
    publisher.publish(b"first")
    print(flush=True)
    input()
    publisher.publish(b"secret")
    publisher.publish(b"last")
"""


class LosingProxy:
    """Forwards to a port, and drops the answers while it is ``muted``."""

    def __init__(self, port):
        self.muted, self._port, self._sockets = False, port, []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        with suppress(OSError):
            while True:
                ends = (
                    self._listener.accept()[0],
                    socket.create_connection(("127.0.0.1", self._port)),
                )
                self._sockets += ends
                for way in ((*ends, False), (*ends[::-1], True)):
                    threading.Thread(target=self._copy, args=way, daemon=True).start()

    def _copy(self, source, target, answers):
        with suppress(OSError):
            while data := source.recv(65536):
                target.sendall(b"" if answers and self.muted else data)

    def reconnect(self):
        sockets, self._sockets, self.muted = self._sockets, [], False
        for each in sockets:
            with each, suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    def close(self):
        with self._listener:
            self._listener.shutdown(socket.SHUT_RDWR)
        self.reconnect()


@pytest.mark.long
@pytest.mark.parametrize("release", ["ba98f2a9", "e2253339", "f31dd203", "5c3ce7e3", "72fc6e31"])
def test_an_old_publisher_that_lost_its_answer_does_not_sign_again(tmp_path, eventually, release):
    """The cluster also has a relay of 0.3.0, which is named because it cannot confirm."""
    with closing(Cluster(tmp_path / "cluster", [TOPIC])) as cluster:
        new, _, old = cluster.relays
        old.source = source_of("5c3ce7e3")
        old.set("node", erase_keys=None)
        variables = os.environ | {"PYTHONPATH": str(source_of(release))}
        cluster.start()
        key = "--key", tmp_path / "cluster" / "erase.key"

        def stored():
            with Client(connect(new.gateway, cluster.token)) as client:
                return list(client.history(TOPIC))

        def relays(*words):
            done = new.command("node", "erase", *words, "--wait-s", 0, "--json")
            return [(x["confirmed"], x["obstacle"]) for x in json.loads(done.stdout)["relays"]]

        with closing(LosingProxy(new.ports[-1])) as proxy:
            command = [sys.executable, "-c", PUBLISHER, TOPIC, proxy.address, cluster.token]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
            with subprocess.Popen(command, env=variables, **pipes) as publisher:
                try:
                    assert publisher.stdout.readline()
                    proxy.muted = True
                    publisher.stdin.write(b"\n")
                    eventually(lambda: len(stored()) == 2)
                    relays(*key, "--yes", "--message", stored()[1].header.content_id.hex())
                    upgrade = False, "its release cannot erase; upgrade it"
                    eventually(lambda: sorted(relays()) == [upgrade, (True, ""), (True, "")])
                    proxy.reconnect()
                    publisher.wait(60)
                finally:
                    publisher.kill()

        assert [each.payload for each in stored()] == [b"first", b"last"]


REPEATED = """
import sys
from luxrelay import Publisher, connect
from luxrelay.errors import LuxRelayError
topic, proxy, token, replicas, *others = sys.argv[1:]
with Publisher(topic, relay=connect([proxy, *others], token), replicas=int(replicas)) as publisher:
    publisher.publish(b"first")
    print(flush=True)
    input()
    try:
        publisher.publish(b"secret")
    except LuxRelayError as error:
        print(error, file=sys.stderr)
    publisher.publish(b"last")
"""


class RepeatingHandler(BaseHTTPRequestHandler):
    """Forwards to ``server.port``; a publish goes first to ``server.before``, if that is set."""

    def do_GET(self):
        body, server = self.rfile.read(int(self.headers["Content-Length"] or 0)), self.server
        if self.command == "POST" and server.before:
            (port, meanwhile), server.before = server.before, None
            self.forward(port, body)
            meanwhile()
        answer, content = self.forward(server.port, body)
        self.send_response_only(answer.status)
        for name in ("Content-Type", "Date"):
            self.send_header(name, answer.getheader(name, ""))
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_POST = do_GET  # noqa: N815

    def forward(self, port, body):
        with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as relay:
            headers = {x: y for x, y in self.headers.items() if x.lower() != "host"}
            relay.request(self.command, self.path, body, headers)
            return (answer := relay.getresponse()), answer.read()


@pytest.mark.long
@pytest.mark.parametrize("release", ["f31dd203", "5c3ce7e3", "72fc6e31", None])
def test_no_publisher_signs_again_when_a_proxy_repeats_its_request(tmp_path, eventually, release):
    """The message is erased between the two, and the second goes to the same relay or another."""
    variables = os.environ | ({"PYTHONPATH": str(source_of(release))} if release else {})
    cases = {f"/chat/1/{x}-{y}": (x, y) for x in (0, 1) for y in (1, 2)}
    with (
        closing(Cluster(tmp_path / "cluster", list(cases))) as cluster,
        ThreadingHTTPServer(("127.0.0.1", 0), RepeatingHandler) as proxy,
    ):
        cluster.start()
        first, key = cluster.relays[0], tmp_path / "cluster" / "erase.key"
        threading.Thread(target=proxy.serve_forever, daemon=True).start()

        def stored(topic, relay):
            with Client(connect(relay.gateway, cluster.token)) as client:
                return [each.payload for each in client.history(topic)]

        for topic, (second, replicas) in cases.items():

            def erase(topic=topic):
                eventually(lambda: all(b"secret" in stored(topic, x) for x in cluster.relays))
                first.command("node", "erase", "--key", key, "--yes", "--topic", topic)

            proxy.port, proxy.before = cluster.relays[second].ports[-1], None
            words = topic, f"127.0.0.1:{proxy.server_port}", cluster.token, str(replicas)
            command = [sys.executable, "-c", REPEATED, *words, cluster.relays[2].gateway]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
            with subprocess.Popen(command, env=variables, **pipes) as publisher:
                try:
                    assert publisher.stdout.readline()
                    proxy.before = first.ports[-1], erase
                    publisher.stdin.write(b"\n")
                    assert publisher.wait(120) == 0
                finally:
                    publisher.kill()
            eventually(lambda topic=topic: b"last" in stored(topic, first))
            assert stored(topic, first) == [b"last"], topic
        proxy.shutdown()


@pytest.mark.long
def test_a_relay_of_0_4_0_erases_retries_cannot_retire_and_catches_up_after_its_upgrade(
    tmp_path, eventually
):
    jobs, letters = "/chat/1/jobs", "/chat/1/jobs/dead-letters"
    with closing(Cluster(tmp_path / "cluster", [jobs, letters])) as cluster:
        new, _, old = cluster.relays
        old.source = source_of("72fc6e31")
        cluster.start()
        key, where = new.folder.with_name("erase.key"), new.folder.with_name("app.token")

        def stored(relay, topic=jobs):
            with Client(connect(relay.gateway, cluster.token)) as client:
                return len(client.history(topic).messages)

        def erase(*words):
            done = new.command("node", "erase", "--key", key, "--yes", "--json", *words)
            found = json.loads(done.stdout)["relays"]
            return sorted((x["confirmed"], x["checked"], x["obstacle"]) for x in found)

        def restart(relay, source):
            relay.end()
            relay.source = source
            relay.launch()
            relay.wait_ready()

        with Client(connect(new.gateway, cluster.token), replicas=3) as client:
            client.publish(jobs, b"secret")
            with client.subscribe(jobs, group="g") as given:
                given.receive(60).reject("no")
                eventually(lambda: stored(new, letters))
            sender = client.sender
        run_command(
            "group", "retry", jobs, "--all", "--gateway", new.gateway, "--token-file", where
        )
        eventually(lambda: stored(old) == 2)
        checked = [(True, True, "")] * 3

        assert erase("--sender", sender) == [(True, False, ""), *checked[1:]]
        assert stored(old) == stored(old, letters) == 0

        former = json.loads((new.data / "erasures.jsonl").read_text().split("\n")[0])["key"]
        key.unlink()
        present = json.loads(run_command("keys", "new", key, "--json").stdout)["senderPubKey"]
        for relay in cluster.relays:
            relay.set("node", erase_keys=[present])
            restart(relay, relay.source)
        erase("--retire", former, "--wait-s", 0)
        upgrade = False, False, "its release cannot retire a key; upgrade it"
        eventually(lambda: erase("--wait-s", 0) == [upgrade, *checked[1:]])
        # It is upgraded, rolled back with the retirement in its file, and upgraded again.
        for source in (None, old.source, None):
            restart(old, source)
            assert source or erase() == checked
