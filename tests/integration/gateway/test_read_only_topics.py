"""A token with topics that it may only read."""

import json
from dataclasses import replace

import pytest

from luxrelay import Client, Group
from luxrelay.errors import ClientRefusedError, GatewayError, PublishError
from luxrelay.node.core.access.tokens import TOKENS_FILE

from .conftest import GENEROUS, TOPIC, RunningGateway
from .end_users import Issuer

NEWS, WAIT_S = "/news/1/today", 60
READ_ONLY = [{"read_topics": [NEWS]}, {"read_topic_prefixes": ["/news/"]}]


@pytest.fixture
def issuer(tmp_path):
    return Issuer(tmp_path)


@pytest.fixture
def stand(tmp_path, issuer):
    made = RunningGateway(tmp_path / "relay", replace(GENEROUS, **issuer.settings), named=[NEWS])
    yield made
    made.stop()


@pytest.mark.parametrize("lists", READ_ONLY, ids=["topic", "prefix"])
@pytest.mark.parametrize("kind", ["stored", "jwt"])
def test_it_reads_them_and_writes_only_its_other_topics(stand, issuer, kind, lists):
    token = issuer.token(**lists)
    if kind == "stored":
        token = stand.token("read", "publish", topics=[TOPIC], **lists)
    with Client(stand.address, stand.token("read", "publish")) as editor:
        editor.publish(NEWS, b"headline")

    with Client(stand.address, token) as user:
        user.publish(TOPIC, b"hello")
        with pytest.raises(PublishError, match="may only read"):
            user.publish(NEWS, b"forged")
        with pytest.raises(ClientRefusedError, match="dead-letter topic"):
            user.subscribe(TOPIC, group=Group("mine", dead_letters=NEWS))

        assert [each.payload for each in user.history(NEWS)] == [b"headline"]
        assert user.subscribe(pattern="/news/**").receive(WAIT_S).payload == b"headline"


@pytest.mark.parametrize(
    "lists",
    [
        {"topics": [NEWS], "read_topics": [NEWS]},
        {"topic_prefixes": ["/news/"], "read_topics": [NEWS]},
        {"topic_prefixes": ["/news/"], "read_topic_prefixes": ["/news/1/"]},
    ],
)
def test_a_token_that_an_earlier_relay_would_let_write_there_is_refused(stand, issuer, lists):
    answer = stand.fetch("/v1/limits", authorization=f"Bearer {issuer.token(**lists)}")

    assert (answer.status, "read-only" in answer.json["detail"]) == (401, True)
    with pytest.raises(GatewayError, match="read-only"):
        stand.token("read", "publish", **lists)


def test_the_file_has_its_new_version_only_while_it_has_such_a_token(stand):
    def saved():
        return json.loads((stand.folder / TOKENS_FILE).read_text())

    made = stand.fetch(
        "/admin/v1/tokens",
        method="POST",
        body=json.dumps({"name": "ann", "scopes": ["read"], "readTopics": [NEWS]}).encode(),
        admin=True,
        content_type="application/json",
        authorization=f"Bearer {stand.token('admin')}",
    ).json
    stand.token("read", topics=[TOPIC])
    assert (saved()["version"], made["readTopics"]) == (3, [NEWS])

    stand.tokens.revoke(made["id"])
    assert saved()["version"] == 2
    assert not any("read_topics" in each for each in saved()["tokens"])
