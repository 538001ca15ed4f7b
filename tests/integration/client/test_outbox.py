"""With replicas, a sequence is not signed twice and a recorded message is not dropped."""

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from clusters import Cluster  # in tests/support

from luxrelay import Client, LaneSigner, connect
from luxrelay.bus import Code, MsgHeader, topic_namespace
from luxrelay.cli.main import main
from luxrelay.client import Connection, PublisherConfig
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.network import NetworkIdentity
from luxrelay.client.io.multiplexed_relay import MultiplexedRelay
from luxrelay.client.sender import sender_key
from luxrelay.errors import ClientFileError, ClientUnreachableError, PublishError
from luxrelay.node.folder import read_runtime

from .conftest import PATIENCE_S, ROOM, now_ms
from .test_failover import Link

pytestmark = pytest.mark.slow
KILLED = """
import os, sys, time
from luxrelay import Client, connect
from luxrelay.client.io.multiplexed_relay import MultiplexedRelay
from luxrelay.client import PublisherConfig
async def die(port, messages, replicas):
    print(messages[0].header.hex(), flush=True)
    os.kill(os.getpid(), 9)
MultiplexedRelay.submit = die
import luxrelay.client.core.clock as core
core.RESOLUTION_MS = float('inf')
topic, urls, token, age_ms, size, forks = sys.argv[1:]
config = PublisherConfig(clock_ms=lambda: time.time_ns() // 10**6 - int(age_ms))
publisher = Client(connect(urls, token), key="key.pem", replicas=2, config=config)
if forks == "True" and os.fork():
    os.wait()
    os.kill(os.getpid(), 9)
publisher.publish(topic, b"recorded".ljust(int(size), b"."))
"""


@dataclass
class Machine:
    """An application's machine with a new key, and its links to three relays."""

    links: list[Link]
    home: Path

    def connect(self, failover_s: float = PATIENCE_S) -> Connection:
        """Return the way to all relays."""
        urls, token = [each.url for each in self.links], self.links[0].direct.token
        return connect(urls, token, failover_s=failover_s, connect_s=PATIENCE_S)

    def open(self, failover_s: float = PATIENCE_S, **options: Any) -> Client:
        """Return a client with two replicas, which has begun to use the topic."""
        client = Client(self.connect(failover_s), key="key.pem", replicas=2, **options)
        client._call(client._inner._lanes.open, [ROOM])
        return client

    def die(self, *, age_ms: int = 0, size: int = 0, forks: bool = False) -> MsgHeader:
        """Run a process that is killed as its message leaves; return that header."""
        relay = self.connect()
        values = ROOM, ",".join(relay.urls), relay.token, age_ms, size, forks
        words = [sys.executable, "-c", KILLED, *map(str, values)]
        done = subprocess.run(words, capture_output=True, check=False, timeout=PATIENCE_S)
        assert done.returncode == -signal.SIGKILL, done.stderr
        return MsgHeader.decode(bytes.fromhex(done.stdout.decode()))

    def files(self, pattern: str = "*.*") -> list[Path]:
        """Return the files of the outbox."""
        return list((self.home / "luxrelay/outbox").rglob(pattern))

    def stored(self) -> dict[int, bytes | None]:
        """Return the payloads of the key's lane at any relay, by sequence."""
        lane = LaneSigner(sender_key("key.pem"), topic_namespace(ROOM)).namespace_id
        return {seq: each.blob for link in self.links for seq, each in link.lane(lane).items()}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Connection]]:
    """Three relays that replicate each other."""
    folder = tmp_path_factory.mktemp("cluster")
    assert not main(["cluster", "init", "--topic", ROOM, "--out", str(folder)])
    with closing(Cluster(folder, one_disk=True)) as running:
        running.start(1, 2, 3)
        token = (folder / "app.token").read_text().strip()
        gateways = [read_runtime(folder / f"relay-{n}/data").gateway for n in (1, 2, 3)]
        relays = [connect(each, token, connect_s=PATIENCE_S) for each in gateways]
        for relay in relays:  # until each is connected to both others
            with Client(relay, replicas=3) as publisher:
                publisher.publish(ROOM, "ready?")
        yield relays


@pytest.fixture
def machine(cluster: list[Connection], tmp_path: Path, monkeypatch: Any) -> Iterator[Machine]:
    """It has no files yet."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with ExitStack() as stack:
        links = [stack.enter_context(closing(Link(each))) for each in cluster]
        yield Machine(links, tmp_path / "state")


@pytest.mark.parametrize("shape", [{}, {"size": 2_000_000}, {"forks": True}], ids=str)
def test_the_next_run_sends_the_same_bytes(machine: Machine, shape: dict[str, Any]) -> None:
    """The first relay, which may have them, is down; nothing is left in the folder."""
    header = machine.die(**shape)
    machine.links[0].cut()
    with machine.open() as publisher:
        publisher.publish(ROOM, "next")
        # A process may end here without notice.
        assert not any(each.stat().st_size for each in machine.files("*.json"))
    found = machine.links[1].lane(publisher.lane(ROOM))
    assert (found[1].header, found[2].blob, machine.files()) == (header, b"next", [])


def test_an_old_message_is_signed_again_if_no_relay_has_it(machine: Machine) -> None:
    """It keeps its sequence."""
    machine.die(age_ms=60_000)
    with machine.open() as publisher:
        publisher.publish(ROOM, "next")
    assert machine.stored() == {1: b"recorded", 2: b"next"}


@pytest.mark.parametrize("restarts", [False, True])
def test_an_old_message_waits_for_the_relay_that_may_have_it(
    machine: Machine, eventually: Any, *, restarts: bool
) -> None:
    """Publishing goes on meanwhile, with other sequences."""
    machine.die(age_ms=60_000)
    machine.links[2].cut()
    with machine.open(PATIENCE_S if restarts else 1) as publisher:
        publisher.publish(ROOM, "next")
        assert (publisher.stats.unanswered, machine.stored()) == (1, {2: b"next"})
        if not restarts:
            machine.links[2].state = "open"
            eventually(lambda: publisher.stats.stored == 2)
    machine.links[2].state = "open"
    machine.open().close()
    assert (machine.stored(), machine.files()) == ({1: b"recorded", 2: b"next"}, [])


def test_an_old_message_whose_sequence_was_taken_gets_another(machine: Machine) -> None:
    """The key was used on another machine meanwhile."""
    machine.die(age_ms=60_000)
    with machine.open(config=PublisherConfig(remember=False)) as elsewhere:
        elsewhere.publish(ROOM, "elsewhere")
    machine.open().close()
    assert machine.stored() == {1: b"elsewhere", 2: b"recorded"}


def test_a_running_process_completes_one_that_never_returns(machine: Machine, monkeypatch: Any):
    """Only one of two takes the record."""
    monkeypatch.setattr("luxrelay.client.state.recorder._LOOK_EVERY_S", 0.0)
    with machine.open() as one, machine.open() as two:
        machine.die()
        one.publish(ROOM, "one")
        two.publish(ROOM, "two")
    assert machine.stored() == {1: b"recorded", 2: b"one", 3: b"two"}


@pytest.mark.usefixtures("uncorrected_clock")
def test_a_refused_message_stays_recorded_until_it_is_given_back(machine: Machine) -> None:
    """A run that ends with an error of its own has not been told."""
    machine.die(age_ms=-3_600_000)
    config = PublisherConfig(clock_ms=lambda: now_ms() + 3_600_000)
    with pytest.raises(ZeroDivisionError), machine.open(config=config):
        raise ZeroDivisionError
    with pytest.raises(PublishError, match="earlier run was refused") as caught:
        machine.open(config=config).close()
    assert (caught.value.verdict_code, machine.files()) == (Code.TIMESTAMP_INVALID, [])
    assert caught.value.payloads == (b"recorded",)


def test_pub_prints_what_it_gives_up(machine: Machine, monkeypatch: Any, capsys: Any) -> None:
    """The relays refuse the size of the recorded message by now; the new one is stored."""
    machine.die(size=5000)
    for link in machine.links:
        link.forges = (b'"bodyBytesMax":8388608', b'"bodyBytesMax":   4000')
    relay = machine.connect()
    monkeypatch.setenv("LUXRELAY_TOKEN", relay.token)
    options = ["--key", "key.pem", "--replicas", "2", "--gateway", ",".join(relay.urls)]
    assert main(["pub", ROOM, "new", *options]) == 1
    assert "from an earlier run: recorded...." in capsys.readouterr().err
    assert (list(machine.stored().values()), machine.files()) == ([b"new"], [])


def test_a_close_keeps_what_may_be_stored_and_returns_the_rest(
    machine: Machine, monkeypatch: Any, eventually: Any
) -> None:
    """An application that publishes again what it got back causes no duplicate."""

    async def lost(*_: object, **__: object) -> None:
        raise ClientUnreachableError("the link is cut")

    with monkeypatch.context() as patch:
        patch.setattr(MultiplexedRelay, "submit", lost)
        publisher = machine.open(config=PublisherConfig(wait_s=0.05))
        publisher.send(ROOM, "sent")
        eventually(lambda: publisher.stats.retries)
        with pytest.raises(PublishError, match="1 unanswered, 1 queued") as caught, publisher:
            publisher.publish(ROOM, "queued")
    assert str(caught.value).count("kept in the outbox") == 1
    with machine.open() as publisher:
        for payload in caught.value.payloads:
            publisher.send(ROOM, payload)
    assert machine.stored() == {1: b"sent", 2: b"queued"}


def test_a_failed_pub_says_that_the_next_run_sends_its_message(machine, monkeypatch, capsys):
    async def lost(*_, **__):
        raise ClientUnreachableError("the link is cut")

    monkeypatch.setattr(ClientCore, "announced_replicas", lambda *_: 2)
    relay = machine.connect()
    monkeypatch.setenv("LUXRELAY_TOKEN", relay.token)
    sender_key("key.pem")
    options = ["--key", "key.pem", "--gateway", ",".join(relay.urls)]
    with monkeypatch.context() as patch:
        patch.setattr(MultiplexedRelay, "submit", lost)
        assert main(["pub", ROOM, "first", "--wait-max-s", "2", *options]) == 1
    assert "kept in the outbox and will be sent by the next run" in capsys.readouterr().err
    assert main(["pub", ROOM, "second", *options]) == 0
    assert machine.stored() == {1: b"first", 2: b"second"}


@pytest.mark.parametrize("fault", ["no folder", "full"])
def test_a_folder_that_cannot_be_written_only_warns(
    machine: Machine, fault: str, monkeypatch: Any, caplog: Any
) -> None:
    """Once."""

    def full(*_: object) -> int:
        raise OSError(28, os.strerror(28))

    sender_key("key.pem")
    if fault == "full":
        monkeypatch.setattr("luxrelay.base.os.files.Disk.write", full)
    else:
        machine.home.touch()
    with machine.open() as publisher:
        for payload in ("one", "two"):
            publisher.publish(ROOM, payload)
    assert caplog.text.count("cannot be recorded") == 1


@pytest.mark.parametrize("change", [{"networkId": "other"}, {"version": 9}, {"signed": 7}], ids=str)
def test_a_record_that_is_not_for_this_publisher_is_left(machine: Machine, change: Any) -> None:
    """It is of another network, of a newer version, or damaged."""
    machine.die()
    (path,) = machine.files("*.json")
    path.write_text(json.dumps(json.loads(path.read_text()) | change))
    with machine.open() as publisher:
        publisher.publish(ROOM, "new")
    assert (machine.stored(), machine.files()) == ({1: b"new"}, [path])


def test_a_state_file_belongs_to_its_network(machine: Machine) -> None:
    """Its sequence does not count in another, and its messages are not sent there."""
    machine.die()
    (path,) = machine.files("*.json")
    state = json.loads(path.read_text()) | {"networkId": "other", "nextSeq": 9}
    Path("state.json").write_text(json.dumps(state))
    with pytest.raises(ClientFileError, match="another network"):
        machine.open(state={ROOM: "state.json"})
    Path("state.json").write_text(json.dumps(state | {"signed": []}))
    with machine.open(state={ROOM: "state.json"}) as publisher:
        publisher.publish(ROOM, "new")
    assert machine.stored() == {1: b"new"}


def test_without_ids_a_record_belongs_to_the_relays_that_it_names() -> None:
    """Two networks of an earlier release have one name."""
    recorded = NetworkIdentity("devnet", "", frozenset("ab"))
    assert [NetworkIdentity("devnet", "", frozenset(x)).owns(recorded) for x in ("bc", "cd")] == [
        1,
        0,
    ]


@pytest.mark.parametrize("remembers", [False, True])
def test_without_a_record_it_waits_for_ready_relays(
    machine: Machine, caplog: Any, *, remembers: bool
) -> None:
    """One of three is down and one refills, so an acknowledged message could be at neither."""
    if remembers:
        with machine.open() as publisher:
            publisher.publish(ROOM, "earlier")
    machine.links[0].cut()
    machine.links[2].forges = (b'"ready":true', b'"ready":0e00')
    machine.open(1).close()
    assert ("of the 2 ready relays" in caplog.text) != remembers


def test_a_client_warns_once_for_all_its_lanes(machine: Machine, caplog: Any) -> None:
    """A key for many topics would otherwise fill the log."""
    for link in machine.links[1:]:
        link.cut()
    caplog.set_level("DEBUG", "luxrelay.client")
    with Client(machine.connect(1), key="key.pem", replicas=2) as client:
        for topic in ("/not/carried/a", "/not/carried/b"):
            with pytest.raises(PublishError, match="does not carry"):
                client.publish(topic, "on")
    levels = [each.levelname for each in caplog.records if "signed twice" in each.message]
    assert levels == ["WARNING", "DEBUG"]


def test_the_wait_ends_when_enough_relays_are_ready(machine: Machine, eventually: Any, caplog: Any):
    """A relay that was down at first counts."""
    for link in machine.links[1:]:
        link.cut()

    def comes_back() -> None:
        eventually(lambda: machine.links[2].accepted > 2)
        machine.links[2].state = "open"

    (thread := threading.Thread(target=comes_back)).start()
    machine.open().close()
    assert (machine.links[2].state, "ready relays" in caplog.text) == ("open", False)
    thread.join()


def test_the_record_of_a_busy_lane_takes_one_sync_for_a_batch(
    machine: Machine, monkeypatch: Any
) -> None:
    syncs, fsync, submit, recorded = [], os.fsync, MultiplexedRelay.submit, []

    async def check_record(port: Any, messages: Any, replicas: Any) -> Any:
        (path,) = machine.files("*.json")
        recorded.append(messages[0].header.hex() in path.read_text())
        return await submit(port, messages, replicas)

    monkeypatch.setattr("luxrelay.client.core.lanes.lane._IDLE_S", PATIENCE_S)
    monkeypatch.setattr(MultiplexedRelay, "submit", check_record)
    with machine.open() as sender:
        sender.publish(ROOM, "first")
        monkeypatch.setattr(os, "fsync", lambda handle: syncs.append(fsync(handle)))
        for _ in range(5):
            sender.publish(ROOM, "more")
        assert len(syncs) == 5
        for path in machine.files("*.json"):  # as another process with the key may
            path.unlink()
        sender.publish(ROOM, "last")
        assert len(syncs) == 7
    assert (set(recorded), machine.files()) == ({True}, [])


@pytest.mark.parametrize("size", [0, 5, 200])
def test_a_record_whose_write_was_cut_is_deleted(machine: Machine, size: int, caplog: Any) -> None:
    machine.die()
    os.truncate(*machine.files("*.json"), size)
    with machine.open() as publisher:
        publisher.publish(ROOM, "new")
    assert (machine.stored(), machine.files()) == ({1: b"new"}, [])
    assert "not sent" not in caplog.text
