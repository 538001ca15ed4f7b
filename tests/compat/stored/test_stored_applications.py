"""Groups, policies, limited tokens and the files of killed clients go on as they were."""

import pytest

from luxrelay.client import Client, connect
from luxrelay.errors import ClientRefusedError, PublishError

from .recorded import stored_since

pytestmark = [
    pytest.mark.slow,
    stored_since("e2253339"),
]
JOBS, CLUB, ROOM = "/jobs/1/work", "/club/1/talk", "/chat/1/room"


@pytest.fixture
def relays(stored, eventually, monkeypatch):
    """A connection for each of the release's tokens, to today's relay on its folder."""
    monkeypatch.chdir("applications")
    monkeypatch.setenv("XDG_STATE_HOME", str(stored.folder / "applications" / "state"))
    tokens = stored.expected["applications"]["tokens"]
    with stored.running_relay(eventually, "applications") as runtime:
        yield {name: connect(runtime.gateway, token) for name, token in tokens.items()}


def texts(count, topic, relay, **options):
    with Client(relay) as client, client.subscribe(topic, ack="next", **options) as subscriber:
        return [subscriber.receive(120).text for _ in range(count)]


def test_the_relay_keeps_groups_policies_and_limits(relays):
    """It was killed, so its groups have log records."""
    app, limited = relays["app"], relays["limited"]

    assert sorted(texts(4, JOBS, group="packers", relay=app)) == [f"job {n}" for n in (3, 4, 5, 6)]
    assert texts(3, JOBS, group="ordered", relay=app) == ["job 4", "job 5", "job 6"]
    with Client(app, key="owner.pem") as owner:
        assert owner.publish(CLUB, "still a writer").stored
    with pytest.raises(PublishError, match="1003"), Client(app, key="bob.pem") as bob:
        bob.publish(CLUB, "the received version has removed me")
    assert texts(1, JOBS, relay=limited) == ["job 1"]
    with pytest.raises(ClientRefusedError, match=r"gateway\.scope"):
        texts(1, CLUB, relay=limited)


def test_clients_go_on_from_their_files(relays):
    """A position with log records, a state with an unanswered message, a remembered sequence."""
    app = relays["app"]

    assert texts(3, JOBS, position="killed.position", relay=app) == ["job 4", "job 5", "job 6"]
    with Client(app, key="pending.pem", state={ROOM: "pending.json"}) as resumed:
        resumed.publish(ROOM, "next")
    with Client(app) as client, client.subscribe(ROOM) as subscriber:
        messages = [subscriber.receive(120) for _ in range(4)]
    own = [(x.header.seq, x.text) for x in messages if x.header.namespace_id == resumed.lane(ROOM)]
    assert own == [(1, "stored"), (2, "pending"), (3, "next")]
    with Client(app, key="remembered.pem") as remembered:
        remembered.publish(ROOM, "after three that the relay has lost")
    assert remembered.stats.last_seq == 4
