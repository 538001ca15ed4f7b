"""Erasure beside the relays and publishers of earlier releases."""

import json
import os
import socket
import subprocess
import sys
import threading
from contextlib import closing, suppress

import pytest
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
@pytest.mark.parametrize("release", ["ba98f2a9", "e2253339", "f31dd203", "5c3ce7e3"])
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
