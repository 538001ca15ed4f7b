"""One command revokes an end user at every relay of a cluster."""

import shutil
import time

import jwt
import pytest
from clusters import Cluster
from forked import run_command

from luxrelay import Client
from luxrelay._relay.core.access.revocations import REVOKED_FILE, Revocations, user_id
from luxrelay.bus import topic_namespace
from luxrelay.errors import ClientRefusedError

from .test_patterns_carried import ROOM, WAIT_S, Relays

pytestmark = pytest.mark.slow
SECRET = "0123456789abcdef" * 4


def token_of(user):
    claims = {"iss": "site", "aud": "relays", "sub": user, "scope": "read", "topics": [ROOM]}
    return jwt.encode(claims | {"exp": time.time() + 900}, SECRET, "HS256")


@pytest.fixture
def relays(tmp_path, eventually):
    made = Relays(tmp_path / "cluster", 3, eventually)
    (secret := tmp_path / "secret").touch(0o600)
    secret.write_text(SECRET)
    keys = f'jwt_issuer = "site"\njwt_audience = "relays"\njwt_key_file = "{secret}"'
    made.edit(r"\[gateway\]", f'[gateway]\n{keys}\njwt_algorithm = "HS256"')
    yield made
    made.close()


def admits(relays, number, user):
    try:
        with relays.relay(number, token_of(user)).client() as client:
            client.head(topic_namespace(ROOM))
    except ClientRefusedError as error:
        if error.status != 401:
            raise
        return False
    return True


def revoke(relays, number, user):
    config = relays.folder / f"relay-{number}" / "relay.toml"
    done = run_command("node", "token", "revoke-user", "--config", config, user)
    assert done.returncode == 0, done.stderr


def test_it_reaches_peers_that_run_were_down_or_have_lost_their_data(relays, eventually):
    relays.start(1, 2, 3)
    relays.kill(3)
    with Client(relays.relay(2, token_of("ben"))) as client, client.subscribe(ROOM) as reader:
        revoke(relays, 1, "ben")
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


def test_a_relay_takes_none_from_a_peer_that_it_does_not_list(relays, eventually):
    relays.edit(r'(?ms)^peers = \[\s*"/.*?\]', "open = true", 2)
    Cluster.start(relays, 1, 2)
    revoke(relays, 1, f"user:{user_id('ben')}")

    log = relays.folder / "relay-1" / "log"
    eventually(lambda: "does not take revocations" in log.read_text(), WAIT_S)
    assert (admits(relays, 1, "ben"), admits(relays, 2, "ben")) == (False, True)
    assert not Revocations(relays.folder / "relay-2" / "data").current()
