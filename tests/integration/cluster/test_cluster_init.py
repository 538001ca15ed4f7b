"""`luxrelay cluster init`, and the pages that use it."""

import json
import re
import shlex
import shutil
import ssl
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from clusters import Cluster  # in tests/support
from relay_pages import fill_folder, messages
from tests.integration.manual.output import ShownOutput
from tests.integration.manual.test_docs_commands import blocks, typed

from luxrelay import Client, connect
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.cli.main import main
from luxrelay.errors import ClientFileError
from luxrelay.node.config.loading import load_config
from luxrelay.node.policies import hosted_of

PAGE = "docs/tutorial/three-relays.md"
DEPLOY = "docs/how-to/deploy.md"
TOPIC = "/chat/1/room"


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any) -> Any:
    """Runs a command line in an empty folder, and returns what it printed."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))

    def typed_line(line: str, code: int = 0) -> str:
        ended, said = main(shlex.split(line)[1:]), capsys.readouterr()
        assert ended == code, said.out + said.err
        return said.err if code else said.out

    return typed_line


@pytest.mark.slow
def test_the_page(run: Any, tmp_path: Path, capsys: Any, eventually: Any) -> None:
    """Its commands in their order, then its program; only the ports differ."""
    init, *starts, add, use, hello, second, both, again, restored, doctor = typed(PAGE)[:12]
    (can_stop,) = typed(PAGE)[12:]
    shown = ShownOutput(PAGE)
    printed = shown.check(run(init))
    assert all(line in printed for line in (*starts, add, use, hello))
    assert again == starts[0]
    with shown, closing(Cluster(tmp_path / "cluster")) as cluster:
        cluster.start(1, 2, 3)
        for line in (add, use):
            run(cluster.moved(line))
        shown.check(run(hello))
        cluster.destroy(1)
        shown.check(run(second) + "".join(sorted(run(both).splitlines(keepends=True))))
        cluster.start(1)
        assert sorted(run(cluster.moved(restored)).splitlines()) == ["hello", "still here"]
        shown.wait(eventually, lambda: (not main(doctor.split()[1:])) * capsys.readouterr().out)
        (program,) = blocks(PAGE, "python")
        exec(cluster.moved(program), {})  # noqa: S102  our own page
        assert capsys.readouterr().out.endswith("from Python\n")
        shown.check(run(can_stop))
        log = (cluster.folder / "relay-1/log").read_text()
        cluster.destroy(3)
        (by_hand,) = blocks("docs/how-to/backup.md", "sh")
        local = by_hand.replace("192.0.2.7", "127.0.0.1").replace("192.0.2.8:964", "127.0.0.1:966")
        run(cluster.moved(local.replace("relay.toml", "cluster/relay-3/relay.toml")))
        assert run("luxrelay store export cluster/relay-3/data").count("\n") == 3
        assert "relay-4" in run("luxrelay cluster add")
        cluster.kill(1)
        run("luxrelay cluster remove relay-1")
    lines = [json.loads(line) for line in log.splitlines()]
    assert len({each["peer_id"] for each in lines if each["event"] == "ready"}) == 1
    assert all(each["content_topic"] == TOPIC for each in lines if "namespace" in each)


def test_relays_on_several_machines_name_each_other(run: Any) -> None:
    """The page's commands; nothing is started or dialled."""
    init, *_, grow, shrink, _ = typed(DEPLOY)
    relays = json.loads(run(f"{init} --json"))["relays"]
    assert relays[2]["gateway"] == "https://relay-3.example.org:9643"
    for relay in relays:
        config = load_config(Path(relay["config"]))
        others = [each for each in relays if each is not relay]
        assert run(f"luxrelay node id --config {relay['config']}") == f"{relay['peerId']}\n"
        assert [each.rpartition("/")[2] for each in config.gossip_peers] == [
            each["peerId"] for each in others
        ]
        assert len(config.sync_peers) == 2
        assert config.sync_limits.tls_client_ca
        assert not config.warnings
    assert not [each for each in Path("production").rglob("*") if each.stat().st_mode & 0o077]
    assert "relay-4" in run(grow)
    run(shrink)
    assert "192.0.2.1" not in Path("production/relay-4/relay.toml").read_text()


@pytest.mark.slow
@pytest.mark.long
def test_the_certificates_serve_clients_and_peers(run: Any, tmp_path: Path) -> None:
    """A relay that starts late can get the message only by catching up."""
    said = json.loads(run(f"luxrelay cluster init --tls --topic {TOPIC} --json"))
    tls = ssl.create_default_context(cafile=said["caFile"])
    tls.verify_flags |= ssl.VERIFY_X509_STRICT
    token = Path(said["tokenFile"]).read_text().strip()
    with closing(Cluster(tmp_path / "cluster")) as cluster:
        urls = [cluster.moved(each["gateway"]) for each in said["relays"]]
        cluster.start(1, 2)
        with Client(connect(urls, token, tls=tls), replicas=2) as publisher:
            publisher.publish(TOPIC, "hello")
        cluster.start(3)
        with (
            Client(connect(urls[2], token, tls=tls)) as client,
            client.subscribe(TOPIC) as subscriber,
        ):
            assert subscriber.receive(120).text == "hello"


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("--host 192.0.2.1", "2 to 16 hosts"),
        ("--host 192.0.2.1 --host localhost", "loopback"),
        ("--host 192.0.2.1 --host 192.0.2.2:9643", "without a port"),
        ("--host 192.0.2.1 --host 0.0.0.0", "no address of one machine"),
        ("--host a.example --host 'b\"\n[x]'", "--host"),
        ("--port 65520", "ports do not fit"),
        ("--network 'Not Valid'", "network"),
        ("--topic ''", "topic"),
    ],
    ids=["one", "mixed", "port", "any", "quote", "ports", "network", "topic"],
)
def test_bad_options_leave_nothing_behind(run: Any, options: str, words: str) -> None:
    """So the command can be given again."""
    assert words in run(f"luxrelay cluster init --topic {TOPIC} {options}", 1)
    assert not list(Path().iterdir())


def test_keys_are_never_replaced(run: Any) -> None:
    """An empty folder is filled, and one with anything in it is refused."""
    line = "luxrelay cluster init --topic '/a/1/\"é😀\"' --out ."
    run(line)
    before = {each: each.read_bytes() for each in Path().rglob("*") if each.is_file()}
    assert "not empty" in run(line, 1)
    assert before == {each: each.read_bytes() for each in Path().rglob("*") if each.is_file()}
    assert load_config(Path("relay-2/relay.toml")).namespaces[0].content_topic == '/a/1/"é😀"'


def test_an_added_relay_is_like_the_others(run: Any) -> None:
    """Network, tokens, and the operator's settings, comments and files; nothing is dialled."""
    run("luxrelay cluster init --host 192.0.2.1 --host b.example.org --topic /a/1/b --data-dir /v")
    first = Path("cluster/relay-1/relay.toml")
    text = first.read_text().replace("ttl_ms = 604800000", "ttl_ms = 7000  # short")
    text = text.replace("[gateway]", '[gateway]\ngrpc_listen = "192.0.2.1:1"')
    signer = SigningKey.generate().public_field.hex()
    first.write_text(f'{text}[finality]\nfile = "finality.jsonl"\nsigners = ["{signer}"]\n')
    first.with_name("finality.jsonl").write_text("")
    run("luxrelay node token new late --scope read --config cluster/relay-2/relay.toml")

    said = json.loads(run("luxrelay cluster add --host c.example.org --json"))
    old, named, new = (load_config(Path(f"cluster/relay-{n}/relay.toml")) for n in (1, 2, 3))
    assert said["gateways"][2] == "https://c.example.org:9643"
    assert (new.network_id, new.ttl_ms, new.data_dir) == (old.network_id, 7000, Path("/v"))
    assert (new.gateway.hosts, new.gateway.grpc_listen) == (("c.example.org",), "")
    assert new.finality_file.exists()
    assert set(new.sync_peers) == {"192.0.2.1:9641", "b.example.org:9641"}
    assert {*old.gossip_peers} ^ {*named.gossip_peers} == {*new.gossip_peers}
    assert named.gossip_peers[-1] == f"/dns4/c.example.org/tcp/9640/p2p/{said['peerId']}"
    assert "late" in (new.tokens_dir / "tokens.json").read_text()
    assert "# short" in first.read_text()

    run("luxrelay cluster remove relay-1")
    left = load_config(Path("cluster/relay-2/relay.toml"))
    assert (left.sync_peers, len(left.gossip_peers)) == (("c.example.org:9641",), 1)
    assert json.loads(run("luxrelay cluster add --host 192.0.2.1 --json"))["name"] == "relay-4"


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("add --dir nowhere", "there is no relay-N"),
        ("add --host 192.0.2.9", "cannot reach a relay on loopback"),
        ("add --port 9645", "uses these ports"),
        ("add --ca-key cluster/relay-1/relay.key", "cannot be signed"),
        ("add --ca-key lost.key", "--ca-key"),
        ("remove relay-7", "relay-1, relay-2"),
        ("remove relay-1", "at least two"),
    ],
)
def test_a_refused_change_changes_nothing(run: Any, line: str, words: str) -> None:
    run(f"luxrelay cluster init --relays 2 --topic {TOPIC} --tls")

    def files() -> dict[Path, object]:
        return {each: each.is_dir() or each.read_bytes() for each in Path().rglob("*")}

    before = files()
    assert words in run(f"luxrelay cluster {line}", 1)
    assert files() == before


@pytest.mark.slow
def test_a_relay_is_replaced_while_the_cluster_runs(run: Any, tmp_path: Path) -> None:
    """With mutual TLS; can-stop says no while a peer is down or lacks the messages."""
    run(f"luxrelay cluster init --relays 2 --topic {TOPIC} --tls")
    can_stop = "luxrelay cluster can-stop --json --config cluster/relay-1/relay.toml --replicas"
    run("luxrelay cluster add")
    some = messages([b"small", bytes(100_000)])
    fill_folder(tmp_path / "cluster/relay-1/data", some, 86_400_000)
    with closing(Cluster(tmp_path / "cluster")) as cluster:
        cluster.start(1, 2)
        run(f"{can_stop} 2", 1)
        cluster.start(3)
        assert json.loads(run(f"{can_stop} 2 --wait-s 120"))["canStop"]
        assert "is running" in run("luxrelay cluster remove relay-1", 1)
        cluster.kill(1)
        fill_folder(tmp_path / "cluster/relay-1/data", messages([b"only here"]), 86_400_000)
        run(f"{can_stop} 1", 1)
        run("luxrelay cluster remove relay-1")
    assert len(load_config(Path("cluster/relay-3/relay.toml")).sync_peers) == 1


@pytest.mark.slow
def test_one_relay_with_data_grows_to_three(run: Any, tmp_path: Path) -> None:
    """The page's command, on loopback; messages, tokens and a group's progress outlast relay-1."""
    run(f"luxrelay cluster init --topic {TOPIC} --out old")
    lone = tmp_path / "old/relay-1/relay.toml"
    lone.write_text(re.sub(r"(?ms)^peers = \[.*?\]\n|^pack_format = 2\n", "", lone.read_text()))
    token = Path("old/app.token").read_text().strip()
    with closing(Cluster(tmp_path / "old")) as old:
        old.start(1)
        with Client(connect(old.moved("127.0.0.1:9643"), token)) as client:
            for text in ("done", "waiting"):
                client.publish(TOPIC, text)
            with client.subscribe(TOPIC, group="packers", max_in_flight=1) as jobs:
                next(jobs).ack()
        old.stop(1)

    grow = re.sub(r"192\.0\.2\.\d", "127.0.0.1", typed(DEPLOY)[-1])
    run(grow.replace("relay.toml", str(lone)))
    files = [f"production/relay-{number}/relay.toml" for number in (1, 2, 3)]
    assert run(f"luxrelay node id --config {files[0]}") == run(f"luxrelay node id --config {lone}")
    assert not any("pack_format" in Path(each).read_text() for each in files)  # for its old readers
    assert "has peers" in run(f"luxrelay cluster init --from {files[0]}", 1)
    (tmp_path / "production/relay-1/data").symlink_to(lone.parent / "data")  # where `start` looks
    with closing(Cluster(tmp_path / "production")) as cluster:
        cluster.start(1, 2, 3)
        run(f"luxrelay cluster can-stop --config {files[0]} --wait-s 120")
        others = [cluster.moved(f"127.0.0.1:{port}") for port in (9663, 9683)]
        cluster.stop(1)
        with Client(connect(others, token), replicas=2) as client:
            assert sorted(each.text for each in client.history(TOPIC)) == ["done", "waiting"]
            with client.subscribe(TOPIC, group="packers") as jobs:
                assert next(jobs).text == "waiting"


@pytest.mark.slow
@pytest.mark.long
def test_the_only_way_between_two_relays_must_not_stop(
    run: Any, capsys: Any, eventually: Any
) -> None:
    run(f"luxrelay cluster init --topic {TOPIC}")
    for number, port in ((1, 9680), (3, 9640)):
        path = Path(f"cluster/relay-{number}/relay.toml")
        path.write_text(re.sub(f".*/tcp/{port}/.*\n", "", path.read_text()))
    can_stop = "luxrelay cluster can-stop --config cluster/relay-{}/relay.toml"
    with closing(Cluster(Path("cluster").absolute())) as cluster:
        cluster.start(1, 2, 3)
        for number in (1, 3):
            run(f"{can_stop.format(number)} --wait-s 120")
        for replicas in (1, 2):
            assert main([*can_stop.format(2).split()[1:], "--replicas", str(replicas)]) == 1
            assert "has no connection to" in capsys.readouterr().out
        third = run("luxrelay node id --config cluster/relay-3/relay.toml").strip()
        log = Path("cluster/relay-2/log")
        assert "peer-unreachable" not in log.read_text()
        cluster.kill(3)
        eventually(lambda: f"no connection to {third}" in log.read_text(), every_s=0.5)


@pytest.mark.slow
@pytest.mark.long
def test_node_check_fails_for_the_files_that_a_start_refuses(run: Any, tmp_path: Path) -> None:
    """Every file of a relay that has run is emptied, cut short, and given a later version."""
    run(f"luxrelay cluster init --tls --topic {TOPIC}")
    home, config = tmp_path / "cluster/relay-1", "cluster/relay-1/relay.toml"
    with closing(Cluster(home.parent)) as cluster:
        cluster.start(1)
        run(f"luxrelay node token revoke-user --config {config} --days 1 bob", 1)  # no peer runs
        cluster.stop(1)
        for name in ("bans.json", "followed.json"):
            (home / "data" / name).write_text('{"version": 1}')
        (home / "log").unlink()
        # Or each copy would count as restored, and wait for a peer.
        (home / "data" / "store" / "luxrelay-original").unlink(missing_ok=True)
        wrong = []
        intact = shutil.copytree(home, tmp_path / "intact")
        for path in sorted(each for each in intact.rglob("*") if each.is_file()):
            data = path.read_bytes()
            later = re.sub(rb'("version": ?|layout )\d+', rb"\g<1>99", data)
            if path.name == "relay.toml" or path.name.startswith(("LOG", "OPTIONS")):
                continue
            for broken in {b"", data[: len(data) // 2], later} - {data}:
                shutil.rmtree(home)
                shutil.copytree(intact, home)
                (home / path.relative_to(intact)).write_bytes(broken)
                passes = main(["node", "check", "--config", config]) == 0
                try:
                    cluster.start(1)
                except AssertionError:
                    starts = False
                else:
                    starts = True
                    cluster.kill(1)
                wrong += [(path.name, len(broken), passes)] * (passes != starts)
    assert not wrong


@pytest.mark.slow
def test_the_printed_advice_adds_the_authority_for_relays_alone(run: Any, monkeypatch: Any) -> None:
    printed = run(f"luxrelay cluster init --tls --topic {TOPIC}")
    ((name, path),) = re.findall(r"export (\w+)=(.*)", printed)
    token, trusted = Path("cluster/app.token").read_text().strip(), ssl.get_default_verify_paths()
    with closing(Cluster(Path("cluster").absolute())) as cluster:
        cluster.start(1)
        relay = connect(cluster.moved("https://127.0.0.1:9643"), token)
        monkeypatch.setenv(name, "cluster/app.token")
        with relay.client() as client, pytest.raises(ClientFileError, match=name):
            client.head(topic_namespace(TOPIC))
        monkeypatch.setenv(name, path)
        with relay.client() as client:
            assert client.head(topic_namespace(TOPIC))
    assert ssl.get_default_verify_paths() == trusted


def test_a_relay_that_grows_keeps_the_topics_that_it_follows(run: Any) -> None:
    run(f"luxrelay node init --topic {TOPIC}")
    lone = load_config(Path("relay.toml"))
    run("luxrelay node id --config relay.toml")
    hosted_of(lone).follow(topic_namespace("/added"), content_topic="/added")
    run("luxrelay cluster init --from relay.toml")
    grown = load_config(Path("cluster/relay-3/relay.toml"))
    assert [each.content_topic for each in grown.namespaces] == [TOPIC, "/added"]
