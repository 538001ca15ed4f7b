"""One command revokes an end user at every relay of a cluster."""

import os
import shutil
import signal
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor, wait

import jwt
import pytest
from clusters import Cluster
from forked import run_command
from relay_pages import get

from luxrelay import Client
from luxrelay.bus import topic_namespace
from luxrelay.errors import ClientRefusedError
from luxrelay.node.cluster.revocations import CONNECT_WAIT_S
from luxrelay.node.core.access.revocations import REVOKED_FILE, Revocations, user_id
from luxrelay.node.folder import DataFolder

from .test_patterns_carried import ROOM, WAIT_S, Relays

pytestmark = pytest.mark.slow
SECRET = "0123456789abcdef" * 4


def token_of(user):
    claims = {"iss": "site", "aud": "relays", "sub": user, "scope": "read", "topics": [ROOM]}
    return jwt.encode(claims | {"exp": time.time() + 900}, jwt.Key.load(SECRET, "HS256"))


@pytest.fixture
def relays(tmp_path, eventually):
    made = Relays(tmp_path / "cluster", 3, eventually)
    (secret := tmp_path / "secret").touch(0o600)
    secret.write_text(SECRET)
    keys = f'jwt_issuer = "site"\njwt_audience = "relays"\njwt_key_file = "{secret}"'
    made.edit(r"\[gateway\]", f'[gateway]\n{keys}\njwt_algorithm = "HS256"')
    yield made
    made.close()


def admits(relays, number, user="", token=""):
    try:
        with relays.relay(number, token or token_of(user)).client() as client:
            client.head(topic_namespace(ROOM))
    except ClientRefusedError as error:
        if error.status != 401:
            raise
        return False
    return True


def revoke(relays, number, *words, action="revoke-user", wait_s=WAIT_S):
    config = relays.folder / f"relay-{number}" / "relay.toml"
    return run_command("node", "token", action, "--config", config, "--wait-s", wait_s, *words)


def test_it_reaches_peers_that_run_were_down_or_have_lost_their_data(relays, eventually):
    relays.start(1, 2, 3)
    relays.kill(3)
    with Client(relays.relay(2, token_of("ben"))) as client, client.subscribe(ROOM) as reader:
        assert revoke(relays, 1, "ben", wait_s=0).returncode == 1  # a peer is down
        with pytest.raises(ClientRefusedError, match="revoked"):
            reader.receive(WAIT_S)
    assert admits(relays, 2, "ann")
    eventually((relays.folder / "relay-2" / "data" / REVOKED_FILE).exists)

    relays.kill(1)
    relays.kill(2)
    Cluster.start(relays, 2)
    assert not admits(relays, 2, "ben")

    shutil.rmtree(relays.folder / "relay-1" / "data")
    Cluster.start(relays, 3)
    assert not admits(relays, 3, "ben")
    assert admits(relays, 3, "ann")  # although a peer is down
    Cluster.start(relays, 1)
    assert not admits(relays, 1, "ben")
    assert revoke(relays, 1, "ben").returncode == 0


def test_a_revoked_token_ends_at_every_relay_also_at_one_restored_from_old_keys(relays, eventually):
    leaked = (relays.folder / "app.token").read_text().strip()
    token_id, token_file = leaked.split("_")[1], relays.folder / "relay-3/keys/tokens.json"
    old_tokens = token_file.read_bytes()
    relays.start(1, 2, 3)
    relays.kill(3)

    early = revoke(relays, 1, token_id, action="revoke", wait_s=0)
    assert (early.returncode, "it is not connected" in early.stderr) == (1, True)
    Cluster.start(relays, 3)
    assert not admits(relays, 3, token=leaked)
    assert revoke(relays, 1, token_id, action="revoke").returncode == 0
    assert not any(admits(relays, each, token=leaked) for each in (1, 2, 3))
    assert token_id not in token_file.read_text()

    relays.kill(1), relays.kill(2), relays.destroy(3)
    token_file.write_bytes(old_tokens)
    Cluster.start(relays, 3)
    with pytest.raises(ClientRefusedError, match="asks its peers which tokens are revoked"):
        admits(relays, 3, token=leaked)
    Cluster.start(relays, 2)
    eventually(lambda: token_id not in token_file.read_text(), WAIT_S)
    assert not admits(relays, 3, token=leaked)


def test_a_returning_relay_takes_no_token_before_it_has_asked_its_peers(relays):
    """The peer that knows is frozen while the relay starts, so its answer comes late."""
    relays.start(1, 2, 3)
    assert admits(relays, 3, token=relays.token)
    relays.kill(2)
    relays.kill(3)
    revoke(relays, 1, relays.token.split("_")[1], action="revoke", wait_s=0)
    relays.edit(r"\nerase_keys = .*", "", 3)  # or it opens no port while it waits for orders
    relays.edit(r"\[gossip\]", "[gossip]\ndial_ms = 60000", 3)  # a failed dial ends the wait

    os.kill(informed := relays.at(1).pid, signal.SIGSTOP)
    with ThreadPoolExecutor() as pool:
        try:
            Cluster.start(relays, 3)
            asked = pool.submit(admits, relays, 3, token=relays.token)
            wait([asked], timeout=CONNECT_WAIT_S + 1)
        finally:
            os.kill(informed, signal.SIGCONT)

    # On a slow machine the relay may end the wait of the request first.
    assert error.status == 503 if (error := asked.exception()) else not asked.result()


def test_two_new_stores_vouch_for_each_other_only_at_their_first_start(relays, eventually):
    Cluster.start(relays, 2, 3)
    assert admits(relays, 2, token=relays.token)
    relays.destroy(2), relays.destroy(3)
    (nothing := relays.folder / "empty.jsonl").touch()
    DataFolder(imported := relays.folder / "relay-3/data", imported.with_name("keys")).identity()
    assert run_command("store", "import", imported, nothing).returncode == 0

    Cluster.start(relays, 2, 3)
    with pytest.raises(ClientRefusedError, match="asks its peers which tokens are revoked"):
        admits(relays, 2, token=relays.token)
    assert len([*relays.folder.glob("*/data/*.pending")]) == 4

    Cluster.start(relays, 1)
    eventually(lambda: not any(relays.folder.glob("*/data/*.pending")), WAIT_S)
    assert admits(relays, 3, token=relays.token)


def test_a_first_start_vouches_for_no_cluster_that_has_a_past(relays, eventually):
    Cluster.start(relays, 1, 2)
    assert admits(relays, 2, token=relays.token)
    relays.kill(1), relays.destroy(2)

    Cluster.start(relays, 2, 3)
    for number in 2, 3:
        eventually(lambda x=number: "*.pending" in str(relays.status(x)["problems"]), WAIT_S)
        with pytest.raises(ClientRefusedError, match="asks its peers which tokens are revoked"):
            admits(relays, number, token=relays.token)

    Cluster.start(relays, 1)
    eventually(lambda: "*.pending" not in str(relays.status(3)["problems"]), WAIT_S)
    assert admits(relays, 3, token=relays.token)


@pytest.mark.long
def test_a_restored_relay_opens_no_port_before_it_has_heard_a_peer(relays, eventually):
    relays.start(1, 2)
    relays.publish(1, [ROOM], b"may be erased")
    relays.kill(1), relays.kill(2)
    home = relays.folder / "relay-1"
    (home / "data/store/luxrelay-original").write_bytes(b"")

    with ThreadPoolExecutor() as pool:
        starting = pool.submit(Cluster.start, relays, 1)
        try:
            eventually(lambda: "its ports stay closed" in (home / "log").read_text(), WAIT_S)
            pages = tomllib.loads((home / "relay.toml").read_text())["http"]["listen"]
            doctor = run_command("doctor", "--config", home / "relay.toml").stdout
            status, health = get(pages, "/healthz")
            problems = {x["check"]: x["remedy"] for x in health["problems"]}
            assert status == 503
            assert ("the relay runs" in doctor, "node run" in doctor) == (True, False)
            for said in doctor, problems["restored"]:
                assert ("erasures.jsonl" in said, ".pending" in said) == (True, True)
            assert not starting.done()
        finally:
            Cluster.start(relays, 2)
    assert admits(relays, 1, token=relays.token)


def test_a_relay_takes_none_from_a_peer_that_it_does_not_list(relays, eventually):
    relays.edit(r'(?ms)^peers = \[\s*"/.*?\]', "open = true", 2)
    Cluster.start(relays, 1, 2)
    assert revoke(relays, 1, f"user:{user_id('ben')}", wait_s=0).returncode == 1

    log = relays.folder / "relay-1" / "log"
    eventually(lambda: "does not take revocations" in log.read_text(), WAIT_S)
    assert (admits(relays, 1, "ben"), admits(relays, 2, "ben")) == (False, True)
    assert not Revocations(relays.folder / "relay-2" / "data").current()
