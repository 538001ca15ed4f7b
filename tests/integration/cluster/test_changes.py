"""One command changes the topics or the tokens of every relay of a cluster."""

import json
import random
import shlex
import shutil
import time
from contextlib import closing
from itertools import product
from pathlib import Path

import pytest
from clusters import Cluster
from forked import run_command
from relay_pages import get
from tests.integration.manual.test_docs_commands import typed

from luxrelay import Client, connect
from luxrelay.bus import Code, SigningKey, sender_address, topic_namespace
from luxrelay.bus.changes.change import Change, ChangeSubject
from luxrelay.cli.main import main
from luxrelay.client.calls import Call
from luxrelay.errors import ClientRefusedError, PublishError
from luxrelay.keyfile import create_key_file, read_key_file

from .test_patterns_carried import ROOM, WAIT_S, Relays

pytestmark = pytest.mark.slow
REFUNDS = "/shop/1/refunds"
DAY_MS = 86_400_000
OWNER_KEY = SigningKey.generate()
OWNER = {"type": "wallet", "value": "0x" + sender_address(OWNER_KEY.public_field).hex()}


class Operated(Relays):
    def run(self, number, *words, key="operator.key", code=0):
        at = "--gateway", self.at(number).gateway, "--token-file", self.folder / "app.token"
        signing = ("--key", self.folder / key) if key else ()
        done = run_command(*words, *at, *signing)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def start_alone(self, number):
        Cluster.start(self, number)  # without a peer it serves, but is not healthy
        self.eventually(lambda: self.admits(number, self.token))

    def described(self, number, name):
        with self.relay(number).client() as client:
            return client.described(f"/v1/cluster/topics?name={name}")["topics"][0]

    def setting(self, number, name, key="ttl_ms"):
        found = self.described(number, name)["settings"][key]
        return found["value"], found["source"]

    def readable(self, number, topic):
        with Client(self.relay(number)) as client:
            return [each.payload for each in client.history(topic)]

    def warnings(self, number):
        return json.dumps(get(self.at(number).http, "/status")[1]["problems"])

    def admits(self, number, token):
        try:
            with self.relay(number, token).client() as client:
                client.head(topic_namespace(ROOM))
        except ClientRefusedError as error:
            if error.status not in {401, 429, 503}:
                raise
            return False
        return True

    def post(self, number, change, token=None):
        body = json.dumps({"changes": [change.line]}).encode()
        headers = {"content-type": "application/json"}
        call = Call(
            method="POST", target="/v1/cluster/changes", headers=headers, body=body, read=id
        )
        with self.relay(number, token).client() as client:
            client.call(call)


@pytest.fixture
def two(tmp_path, eventually):
    with closing(Operated(tmp_path / "cluster", 2, eventually)) as relays:
        relays.edit(r"\[store\]", "[store]\nexpire_interval_ms = 200")
        relays.start(1, 2)
        yield relays


def test_topics_and_tokens_work_everywhere_and_a_wiped_relay_has_them_before_it_serves(two):
    said = two.run(1, "topic", "create", REFUNDS, "--retention", "30d", "--quota", "20MiB")
    assert said == f"{REFUNDS} is created: in force at 2 of 2 relays\n"
    assert two.described(2, f"{REFUNDS}/dead-letters")["carriedBy"] == "cluster"
    two.run(2, "topic", "create", "/logs/**", "--retention", "1h")
    token = two.run(2, "token", "new", "--scope", "read", "--scope", "publish", "alice").strip()
    two.publish(1, [REFUNDS, "/logs/web"], token=token, replicas=2)
    assert two.setting(2, REFUNDS) == (30 * DAY_MS, "cluster")
    assert two.setting(2, "/logs/web") == (3_600_000, "pattern /logs/**")
    assert "30d" in two.run(2, "topics", REFUNDS, key="")
    assert "created, quota 20MiB, retention 30d" in two.run(2, "topic", "describe", REFUNDS, key="")
    two.run(2, "topic", "create", REFUNDS, "--retention", "30d", "--quota", "20MiB")
    assert len(two.described(2, REFUNDS)["changes"]) == 1
    assert "other settings" in two.run(1, "topic", "create", REFUNDS, code=1)

    two.destroy(2)
    two.start(2)
    assert two.holds(2) == 2
    assert two.admits(2, token)

    config = two.folder / "relay-2" / "relay.toml"
    assert run_command("node", "token", "revoke", "--config", config, "alice").returncode == 0
    assert not two.admits(1, token)
    assert "alice" not in run_command("node", "token", "list", "--config", config).stdout


def test_a_deleting_change_needs_the_erase_key_and_every_relay(two):
    two.publish(1, [ROOM, "/fleet/1"], replicas=2)
    time.sleep(1)
    shorter = "topic", "set", ROOM, "--retention", "1s"
    said = two.run(1, *shorter, "--yes", code=1)
    assert "1 of its 1 messages go at once" in said
    assert "needs the erase key" in said
    assert "--yes" in two.run(1, *shorter, key="erase.key", code=1)

    two.stop(2)
    said = two.run(1, *shorter, "--yes", "--wait-s", 0, key="erase.key", code=1)
    assert "does not have the change yet" in said
    two.run(1, "topic", "set", ROOM, "--quota", "30MiB", "--wait-s", 0, code=1)
    assert two.setting(1, ROOM, "quota_bytes")[0] == 30 * 2**20
    assert two.readable(1, ROOM) == [b"on"]
    assert "would delete messages, and waits for" in two.warnings(1)

    two.start(2)
    two.wait_until_all_hold(1)
    two.run(2, "topic", "delete", "/fleet/**", "--yes", key="erase.key")
    two.wait_until_all_hold(0)
    assert "does not carry" in two.refusal(1, "/fleet/1")


def test_of_two_changes_at_once_the_one_that_keeps_more_wins(two, eventually):
    two.publish(1, [ROOM], replicas=2)
    two.stop(2)
    two.run(1, "topic", "set", ROOM, "--retention", "30d", "--wait-s", 0, code=1)
    two.stop(1)
    two.start_alone(2)
    words = "topic", "set", ROOM, "--retention", "1s", "--yes", "--wait-s", 0
    two.run(2, *words, key="erase.key", code=1)
    two.start(1)
    for number in 1, 2:
        eventually(lambda: two.described(number, ROOM)["conflicts"], WAIT_S)  # noqa: B023
        assert two.setting(number, ROOM) == (30 * DAY_MS, "cluster")
        assert two.readable(number, ROOM) == [b"on"]
        assert "keeps less, and does not count" in two.warnings(number)
    two.run(1, "topic", "set", ROOM, "--retention", "30d")
    assert "keeps less" not in two.warnings(2)


@pytest.mark.long
def test_a_returning_relay_only_hides_what_has_expired_and_a_backup_undoes_nothing(two, eventually):
    two.run(1, "topic", "create", REFUNDS, "--retention", "4s")
    saved = shutil.copy(two.folder / "relay-2/data/changes.json", two.folder / "older.json")
    two.run(1, "topic", "set", REFUNDS, "--retention", "1d")
    two.publish(1, [REFUNDS], replicas=2)
    two.stop(1)
    two.stop(2)
    shutil.copy(saved, two.folder / "relay-2/data/changes.json")
    two.start_alone(2)
    eventually(lambda: not two.readable(2, REFUNDS), WAIT_S)
    time.sleep(0.5)  # two cycles of deletion
    assert "expired messages are hidden" in two.warnings(2)
    assert two.holds(2) == 1
    two.start(1)
    eventually(lambda: two.readable(2, REFUNDS) == [b"on"], WAIT_S)
    assert two.setting(1, REFUNDS)[0] == DAY_MS


def test_a_table_goes_with_its_topic_also_at_a_relay_that_is_restored(two, eventually):
    data, kept = two.folder / "relay-2/data", "/state/a"
    two.run(1, "topic", "create", REFUNDS, "--keep-latest")
    two.run(1, "topic", "create", "/state/*", "--keep-latest")
    with Client(two.relay(2), replicas=2) as client:
        for topic in REFUNDS, kept:
            client.publish(topic, "paid", key="r1")
            assert client.get(topic, "r1").text == "paid"
    assert "table of 1 keys" in two.run(2, "topic", "set", REFUNDS, "--no-keep-latest", code=1)
    two.stop(2)
    backup = shutil.copytree(data, two.folder / "backup")
    two.run(1, "topic", "delete", REFUNDS, "--yes", "--wait-s", 0, key="erase.key", code=1)
    assert "about to be deleted" in two.run(1, "topic", "create", REFUNDS, code=1)
    two.start(2)
    two.run(2, "topic", "delete", kept, "--yes", key="erase.key")
    two.run(1, "topic", "create", REFUNDS, "--keep-latest")
    with Client(two.relay(1), replicas=2) as client:
        for topic in REFUNDS, kept:
            client.publish(topic, "new", key="r2")
    two.destroy(2)
    backup.rename(data)
    two.start(2)
    for number, topic in product((2, 1), (REFUNDS, kept)):
        with Client(two.relay(number)) as client:
            eventually(lambda: client.get(topic, "r2"), WAIT_S)  # noqa: B023
            assert client.get(topic, "r1") is None
        assert two.readable(number, topic) == [b"new"]


def test_a_relay_that_is_cut_off_takes_no_topic_for_empty_and_deletes_only_for_room(
    two, eventually
):
    two.run(1, "topic", "create", "/small", "--retention", "3s", "--quota", "40KiB")
    two.run(1, "topic", "create", REFUNDS, "--retention", "3s")
    two.stop(2)
    words = "topic", "set", ROOM, "--retention", "1h", "--wait-s", 0
    assert "the others may have more messages" in two.run(1, *words, code=1)
    assert "only once all relays" in two.run(1, *words, "--yes", key="erase.key", code=1)
    assert two.setting(1, ROOM)[0] == 7 * DAY_MS

    two.publish(1, [REFUNDS])
    two.publish(1, ["/small"], random.Random(1).randbytes(32_000))
    eventually(lambda: two.holds(1) < 2, WAIT_S)
    assert two.listed(1).get("/small", 0) == 0
    assert two.holds(1) == 1


def test_only_a_listed_key_changes_anything(two):
    two.publish(1, [ROOM], replicas=2)
    with two.relay(1).client() as client:
        network = client.described("/v1/cluster/topics")["network"]

    def change(key, network=network, **values):
        subject = ChangeSubject.of_topics(ROOM)
        return Change(subject=subject, values={"carried": True, **values}, network=network).signed(
            key
        )

    key = read_key_file(two.folder / "operator.key")
    forged = Change.parse(change(key, ttl_ms=9 * DAY_MS).line.replace("777600000", "777600001"))
    for refused, why in (
        (change(SigningKey.generate()), "lists the change's key"),
        (change(key, "another/network"), "another node.network"),
        (forged, "signature is invalid"),
        (change(key, ttl_ms="long"), "ttl_ms: expected"),
        (change(key, headers_only=True), "knows no setting"),
        (change(key, queue_groups=["a"], when_full="evict"), "cannot be a queue"),
        (change(key, ttl_ms=DAY_MS), "no erase key has signed it"),
        (change(key, when_full="evict"), "no erase key has signed it"),
        (change(key, carried=False, deleted_ms=5), "no erase key has signed it"),
    ):
        with pytest.raises(ClientRefusedError, match=why):
            two.post(1, refused)
    limited = two.run(1, "token", "new", "--scope", "read", "--topic", ROOM, "guest").strip()
    with pytest.raises(ClientRefusedError, match="limited to topics"):
        two.post(1, change(key, ttl_ms=9 * DAY_MS), limited)
    assert two.described(2, ROOM)["changes"] == []

    # A relay that passes on what its own gateway would refuse.
    two.stop(1)
    lines = [forged.line, change(key, ttl_ms=1000).line]
    text = f'{{"version": 1, "waiting": [], "changes": [{",".join(lines)}]}}'
    (two.folder / "relay-1/data/changes.json").write_text(text)
    two.start(1)
    two.eventually(lambda: "signature is invalid" in two.warnings(2), WAIT_S)
    assert two.setting(2, ROOM)[0] == 7 * DAY_MS
    assert two.readable(2, ROOM) == [b"on"]


@pytest.mark.long
def test_sighup_applies_a_files_topics_below_the_clusters(two, eventually):
    table = f'[[namespace]]\ncontent_topic = "{REFUNDS}"\nttl_ms = "9d"\n\n[http]'
    two.edit(r"\[http\]", table, 1)
    two.reload(1)
    eventually(lambda: f"lacks the topic {REFUNDS}" in two.warnings(1), WAIT_S)
    assert "does not carry the topic" in two.refusal(1, REFUNDS, replicas=2)
    assert two.setting(1, REFUNDS) == (9 * DAY_MS, "file")

    two.run(1, "topic", "set", REFUNDS, "--retention", "10d")
    assert "cluster (the file has 9d)" in two.run(1, "topic", "describe", REFUNDS, key="")
    two.publish(1, [REFUNDS], replicas=2)
    eventually(lambda: "peer-retention" not in two.warnings(1) + two.warnings(2), WAIT_S)
    two.run(1, "topic", "set", REFUNDS, "--unset", "retention", "--yes", key="erase.key")
    assert two.setting(1, REFUNDS) == (9 * DAY_MS, "file")
    eventually(lambda: "has ttl_ms" in two.warnings(2), WAIT_S)


@pytest.mark.long
def test_a_topic_becomes_a_queue_while_its_group_works(two):
    two.run(1, "topic", "create", REFUNDS)
    two.publish(1, [REFUNDS], b"1", replicas=2)
    with Client(two.relay(1)) as client, client.subscribe(REFUNDS, group="billing") as jobs:
        first = jobs.receive(WAIT_S)
        words = "topic", "set", REFUNDS, "--queue", "billing", "--queue", "audit", "--yes"
        assert "a full queue deletes" in two.run(2, *words, key="erase.key")
        two.publish(1, [REFUNDS], b"2", replicas=2)
        assert [first.payload, jobs.receive(WAIT_S).payload] == [b"1", b"2"]
    both = "--gateway", f"{two.at(1).gateway},{two.at(2).gateway}"
    listed = run_command("group", "list", *both, "--token-file", two.folder / "app.token", "--json")
    audit, billing = json.loads(listed.stdout)
    assert (audit["group"], audit["lag"], billing["group"]) == ("audit", 2, "billing")


def test_the_commands_of_the_guide(two, monkeypatch, capsys):
    monkeypatch.chdir(two.folder)

    def run(line):
        words = shlex.split(line.replace("--config relay.toml", "--config relay-1/relay.toml"))[1:]
        if "--token-file" in words:
            words += "--gateway", two.at(1).admin
        elif "--config" not in words:
            words += "--gateway", two.at(1).gateway, "--token-file", "app.token"
        code, said = main(words), capsys.readouterr()
        assert code == 0, line + said.err
        return said.out + said.err

    *lines, unfollow, adopt = typed("docs/how-to/topics-and-tokens.md")
    said = "".join(map(run, lines))
    assert "`luxrelay token new` makes one for all" in said
    assert "the other relays of the cluster do not follow it" in said
    assert two.described(2, "/shop/1/invoices/dead-letters")["carriedBy"] == "cluster"
    assert "topic /chat/1/hall" in run(adopt)
    with pytest.raises(AssertionError, match="luxrelay topic delete"):
        run(unfollow)
    two.publish(2, ["/chat/1/hall"], replicas=2)
    with connect(
        two.at(2).admin, (two.folder / "admin.token").read_text().strip()
    ).client() as admin:
        assert len(admin.described("/admin/v1/tokens")["tokens"]) == 3

    Path("policy.json").write_text(json.dumps({"writers": {"mode": "owner_only"}, "owner": OWNER}))
    create_key_file(Path("owner.pem"), OWNER_KEY)
    signing = "policy", "sign", "policy.json", "--key", "owner.pem", "--network", "devnet"
    assert main([*signing, "--topic", ROOM]) == 0
    Path("room.policy").write_text(capsys.readouterr().out)
    run("luxrelay policy publish room.policy --key operator.key")
    with pytest.raises(PublishError) as refused:
        two.publish(2, [ROOM])
    assert refused.value.verdict_code == Code.POLICY_VIOLATION
    two.publish(2, [ROOM], key=OWNER_KEY, replicas=2)


@pytest.mark.long
def test_a_new_disk_gets_the_same_topics_after_the_key_is_replaced(two, eventually):
    for name in REFUNDS, "/gone":
        two.run(1, "topic", "create", name, "--retention", "30d", key="erase.key")
    two.run(1, "topic", "set", REFUNDS, "--retention", "9d")
    two.run(1, "topic", "set", REFUNDS, "--retention", "2d", key="erase.key")
    two.run(1, "topic", "delete", "/gone")
    token = two.run(1, "token", "new", "--scope", "read", "alice").strip()
    create_key_file(two.folder / "new.key", key := SigningKey.generate())
    two.edit("operator_keys = .*", f'operator_keys = ["{key.public_field.hex()}"]')
    checked = run_command("node", "check", "--config", two.folder / "relay-1/relay.toml")
    assert "1 tokens that it has signed end with a restart" in checked.stderr
    for number in 1, 2:
        two.stop(number)
        two.start(number)
    assert not two.admits(1, token)
    assert "cluster adopt" in two.warnings(1)
    two.run(1, "cluster", "adopt", "--yes", key="new.key")
    assert "cluster adopt" not in two.warnings(1)
    two.destroy(2)
    two.start(2)
    eventually(lambda: two.setting(2, REFUNDS) == (2 * DAY_MS, "cluster"))
    assert not two.described(2, "/gone")["carriedBy"]
