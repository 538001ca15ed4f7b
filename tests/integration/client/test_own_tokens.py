"""Each listed relay gets its own token and no other. The two relays do not know each other."""

import json
from contextlib import closing
from pathlib import Path

import pytest

from luxrelay import Client, connect
from luxrelay.cli.main import main
from luxrelay.client.connection import Contexts
from luxrelay.errors import ClientArgumentError
from luxrelay.node.core.access.tokens import TokenFile

from .conftest import PATIENCE_S, ROOM, now_ms, started
from .test_failover import Link

pytestmark = pytest.mark.slow


class Tap(Link):
    """Keeps what clients send."""

    def __init__(self, relay, node):
        self.token, self.node, self.chunks = relay.token, node, []
        super().__init__(relay)

    @property
    def seen(self):
        return b"".join(self.chunks)

    def _pump(self, source, target):
        tap = self

        class Recorded:
            shutdown = source.shutdown

            def recv(self, size):
                data = source.recv(size)
                tap.chunks.append(data)
                return data

        super()._pump(Recorded(), target)


@pytest.fixture(scope="module")
def relays(module_node, tmp_path_factory):
    nodes = [module_node, type(module_node)(tmp_path_factory.mktemp("partner"))]
    try:
        yield [(started(x, gateway={"anonymous": "nobody"}), x) for x in nodes]
    finally:
        nodes[1].kill()


@pytest.fixture
def taps(relays, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("LUXRELAY_TOKEN", "of-the-environment")
    with closing(Tap(*relays[0])) as ours, closing(Tap(*relays[1])) as theirs:
        yield ours, theirs


def require_apart(taps):
    for tap, other in (taps, taps[::-1]):
        assert tap.token.encode() in tap.seen
        assert other.token.encode() not in tap.seen
        assert b"of-the-environment" not in tap.seen


@pytest.mark.parametrize("renewed", [False, True], ids=["fixed", "callbacks"])
def test_a_client_probes_and_fails_over_with_each_relays_token(taps, eventually, renewed):
    ours, theirs = taps
    tokens = {x.url: (lambda x=x: x.token) if renewed else x.token for x in taps}
    relays = connect(tokens, failover_s=1, connect_s=PATIENCE_S)
    with Client(relays) as client, client.subscribe(ROOM, start="latest") as subscriber:
        eventually(lambda: theirs.seen)
        ours.cut()
        client.publish(ROOM, "moved")
        assert "moved" in [each.text for each in client.history(ROOM)]
        subscriber.receive(0)
    with relays.client() as blocking:
        assert blocking.described("/v1/limits")

    require_apart(taps)
    assert ours.token not in repr(relays)


def test_a_token_that_another_relay_refuses_is_logged_once(taps, eventually, caplog):
    ours, theirs = taps
    relays = connect([ours.url, theirs.url], ours.token, failover_s=0.5, connect_s=PATIENCE_S)
    with Client(relays) as client, client.subscribe(ROOM):
        eventually(lambda: theirs.seen.count(b"HTTP/1.1 401") >= 3)

    assert caplog.text.count(f"relay {theirs.url} refuses the token") == 1


def test_a_user_whom_one_operator_has_revoked_goes_on_at_the_other(taps, eventually):
    ours, theirs = taps
    file = TokenFile(ours.node.folder / "data", 10)
    revoke = ["node", "token", "revoke-user", "--config", str(ours.node.config), "guest"]
    assert main([*revoke, "--days=1"]) == 0
    token, _ = file.new("guest", ("read", "publish"), now_ms(), topics=(ROOM,))

    def is_refused():
        with Client({ours.url: token, theirs.url: theirs.token}) as client:
            assert client.publish(ROOM, "still welcome").stored
        return b"revoked user" in ours.seen

    eventually(is_refused, every_s=0.2)


def token_files(taps):
    for number, tap in enumerate(taps):
        Path(f"{number}.token").write_text(tap.token)
        Path(f"{number}.token").chmod(0o600)
    return ",".join(each.url for each in taps), "--token-file=0.token,1.token"


@pytest.mark.parametrize("saved", [False, True], ids=["flags", "context"])
def test_commands_take_a_token_file_for_each_relay(taps, capsys, saved):
    flags = ["--gateway", *token_files(taps)]
    if saved:
        assert main(["context", "add", "both", *flags[1:]]) == 0
        flags = []
    main(["doctor", *flags])
    assert "gateway.token" not in capsys.readouterr().out
    assert b"HTTP/1.1 401" not in taps[0].seen + taps[1].seen
    taps[0].cut()

    assert main(["pub", ROOM, "hello", *flags]) == 0
    require_apart(taps)


@pytest.mark.parametrize("is_one", [False, True])
def test_the_doctor_finds_one_relay_under_two_addresses(taps, capsys, is_one):
    first, second = taps[0], taps[0 if is_one else 1]
    Path("a").write_text(first.token)
    Path("b").write_text(second.token)
    urls = f"{first.url},{second.url.replace('127.0.0.1', 'localhost')}"

    main(["doctor", "--gateway", urls, "--token-file", "a,b"])

    assert ("it is the same relay as" in capsys.readouterr().out) == is_one


@pytest.mark.usefixtures("taps")
def test_of_a_repeated_token_file_the_last_counts_even_with_a_comma_in_its_name():
    for name in ("old", "new", "old,new"):
        Path(name).write_text(name.replace(",", "-"))
    files = "--token-file=old", "--token-file=old,new"

    assert main(["context", "add", "both", "127.0.0.1:1,127.0.0.1:2", *files]) == 0
    assert (connect().token, connect().tokens) == ("old-new", {})


def test_a_context_keeps_its_tokens_apart(taps, capsys):
    """Also for an earlier release, which reads only ``token``."""
    assert main(["context", "add", "both", *token_files(taps)]) == 0

    assert connect().tokens == {each.url: each.token for each in taps}
    assert json.loads(Contexts.path().read_text())["named"]["both"]["token"] == ""
    assert main(["pub", ROOM, "x", "--context=both", "--token-file=0.token"]) != 0
    assert "a token for each relay" in capsys.readouterr().err
    urls, files = token_files(taps)
    assert main(["pub", ROOM, "x", "--gateway", f"{urls},127.0.0.1:1", files]) != 0
    assert "2 token files were given for 3" in capsys.readouterr().err
    assert not taps[0].seen + taps[1].seen


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (({"127.0.0.1:1": "a"}, "b"), "belong to their addresses"),
        ((["127.0.0.1:1"], {"127.0.0.1:1": "a"}), "belong to their addresses"),
        (({"127.0.0.1:1": None},), "token is missing"),
        (({"127.0.0.1:1": "a", "http://127.0.0.1:1": "b"},), "listed twice"),
        (({"127.0.0.1:1": "", "relay.invalid:1": "b"},), "unencrypted"),
        (({},), "1 to 16 addresses"),
    ],
)
def test_unusable_tokens_are_refused_before_anything_is_sent(arguments, words):
    with pytest.raises(ClientArgumentError, match=words):
        connect(*arguments)
