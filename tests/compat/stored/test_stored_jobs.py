"""Envelopes, job ids, waiting jobs, read-only topics and revoked users go on as they were."""

from pathlib import Path

import pytest

from luxrelay.client import Client
from luxrelay.errors import ClientRefusedError, PublishError

from .recorded import stored_since

pytestmark = [
    pytest.mark.slow,
    stored_since("5c3ce7e3"),
]
JOBS, ROOM = "/jobs/1/work", "/chat/1/room"


@pytest.fixture
def gateway(stored, eventually, monkeypatch):
    monkeypatch.chdir("jobs")
    config, window = Path("relay.toml"), "group_id_window_ms = 7200000\n"  # an hour has passed
    config.write_text(config.read_text().replace("[gateway]\n", "[gateway]\n" + window))
    with stored.running_relay(eventually, "jobs") as runtime:
        yield runtime.gateway


def test_a_group_runs_its_waiting_jobs_and_remembers_an_id(stored, gateway):
    expected = stored.expected["jobs"]
    with (
        Client(gateway, expected["tokens"]["app"], key="submitter.pem") as client,
        client.subscribe(JOBS, group="packers") as member,
    ):
        client.publish(JOBS, "again", id="17")
        client.publish(JOBS, "last")
        done = {}
        for _ in range(expected["delayed"] + 1):
            job = member.receive(120)
            done[job.text] = job.attributes
            job.ack()

        assert member.receive(1) is None
    assert done == {"last": {}} | {str(n): {"number": str(n)} for n in range(expected["delayed"])}


def test_end_users_keep_their_limits(stored, gateway, cli):
    """The ban also refuses a token that is made after the upgrade."""
    tokens = stored.expected["jobs"]["tokens"]
    new = ("node", "token", "new", "--config=relay.toml", "--scope=read", "--topic", ROOM)
    later = cli(*new, "mallory").strip()

    with Client(gateway, tokens["limited"]) as phone:
        assert [(each.text, each.id) for each in phone.history(JOBS, 1)] == [("once", "17")]
        with pytest.raises((ClientRefusedError, PublishError), match=r"gateway\.scope"):
            phone.publish(JOBS, "read only")
    for token in (tokens["revoked"], later):
        with pytest.raises(ClientRefusedError, match="revoked"), Client(gateway, token) as mallory:
            mallory.history(ROOM)
