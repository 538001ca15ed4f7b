"""What a command has deleted returns by no way, and a command changes only what it names."""

import shutil
from contextlib import closing
from random import Random

import pytest
from clusters import Cluster
from forked import run_command
from releases import run_from, source_of

from luxrelay import Client, Group
from luxrelay.bus import SigningKey
from luxrelay.bus.changes.change import Change, ChangeSubject
from luxrelay.keyfile import create_key_file, read_key_file

from .test_changes import DAY_MS, Operated
from .test_patterns_carried import ROOM, WAIT_S

pytestmark = pytest.mark.slow
ERASING = {"key": "erase.key"}
TRUCK, VAN = "/fleet/truck", "/fleet/van"


@pytest.fixture
def relays(request, tmp_path, eventually):
    with closing(Operated(tmp_path / "cluster", request.param, eventually)) as cluster:
        cluster.start(*cluster.numbers)
        yield cluster


@pytest.mark.parametrize("relays", [3], indirect=True)
@pytest.mark.long
def test_a_restored_relay_serves_nothing_deleted_while_another_is_down(relays, eventually):
    key, data = SigningKey.generate(), relays.folder / "relay-3/data"
    relays.run(1, "topic", "set", VAN, "--keep-latest")
    with Client(relays.relay(3), key=key, replicas=3) as client:
        for topic in ROOM, TRUCK, VAN:
            client.publish(topic, "old", key="a")
    relays.stop(3)
    backup = shutil.copytree(data, relays.folder / "backup")
    relays.run(1, "topic", "delete", TRUCK, "--yes", **ERASING)
    relays.publish(1, [TRUCK], b"new", key=key, replicas=2)
    relays.start(3)
    relays.run(1, "topic", "delete", ROOM, "--yes", **ERASING)
    relays.run(1, "topic", "create", ROOM)
    relays.run(1, "topic", "set", VAN, "--retention", "1s", "--yes", **ERASING)
    eventually(lambda: not relays.readable(1, VAN), WAIT_S)
    relays.run(1, "topic", "set", VAN, "--retention", "1d")
    relays.publish(1, [ROOM, VAN], b"new", key=key, replicas=3)

    relays.stop(2)
    relays.destroy(3)
    backup.rename(data)
    relays.start_alone(3)
    for number in 3, 1:
        for topic in ROOM, TRUCK, VAN:
            eventually(lambda: b"new" in relays.readable(number, topic), WAIT_S)  # noqa: B023
            assert relays.readable(number, topic) == [b"new"]
        with Client(relays.relay(number)) as client:
            assert client.get(VAN, "a").text == "old"


@pytest.mark.parametrize("relays", [2], indirect=True)
def test_an_open_table_loses_the_values_of_a_deleted_topic(relays):
    with Client(relays.relay(1)) as client:
        for topic in ROOM, TRUCK, VAN:
            relays.run(1, "topic", "set", topic, "--keep-latest")
            client.publish(topic, "old", key="a")
        with client.table(ROOM) as named, client.table(TRUCK) as matched, client.table(VAN) as off:
            relays.run(1, "topic", "set", VAN, "--no-keep-latest", "--yes", **ERASING)
            for topic in ROOM, TRUCK:
                relays.run(1, "topic", "delete", topic, "--yes", **ERASING)
            relays.eventually(lambda: not (named or matched), WAIT_S)
            assert list(off) == ["a"]


@pytest.mark.parametrize("relays", [2], indirect=True)
@pytest.mark.long
def test_a_late_table_shows_no_value_whose_deletion_a_wiped_relay_never_had(relays):
    relays.run(1, "topic", "create", TRUCK, "--quota", "1MiB", "--when-full", "evict")
    with Client(relays.relay(1), replicas=2) as quiet, Client(relays.relay(1), replicas=2) as busy:
        quiet.publish(TRUCK, "deleted", key="a")
        busy.delete(TRUCK, "a")
        for number in range(15):  # the largest lane is evicted first
            busy.publish(TRUCK, Random(number).randbytes(100_000))
        quiet.publish(TRUCK, "current", key="b")
    relays.destroy(2)
    relays.start(2)
    assert b"deleted" in relays.readable(2, TRUCK)

    relays.run(2, "topic", "set", TRUCK, "--keep-latest")
    for number in 2, 1:
        with Client(relays.relay(number)) as client, client.table(TRUCK) as table:
            relays.eventually(lambda: list(table) == ["b"], WAIT_S)


@pytest.mark.parametrize("relays", [2], indirect=True)
def test_a_deletion_frees_the_parked_keys_and_the_ids_of_a_group(relays):
    group = Group("billing", ordered="key")
    with Client(relays.relay(1)) as client, client.subscribe(TRUCK, group=group) as jobs:
        client.publish(TRUCK, "done", key="a", id="1")
        jobs.receive(WAIT_S).ack(wait=True)
        client.publish(TRUCK, "fails", key="b")
        jobs.receive(WAIT_S).reject("bad")
        relays.eventually(lambda: relays.readable(1, f"{TRUCK}/dead-letters"), WAIT_S)
        assert relays.described(1, f"{TRUCK}/dead-letters")["usedBytes"] > 0

        relays.run(1, "topic", "delete", TRUCK, "--yes", **ERASING)
        client.publish(TRUCK, "same id", key="a", id="1")
        client.publish(TRUCK, "same key", key="b")

        for text in "same id", "same key":
            (job := jobs.receive(WAIT_S)).ack()
            assert job.text == text


@pytest.mark.parametrize("relays", [2], indirect=True)
def test_the_commands_on_the_topics_of_a_pattern(relays):
    relays.run(1, "topic", "set", "/fleet/**", "--quota", "20MiB", "--when-full", "evict")
    relays.run(1, "topic", "set", TRUCK, "--retention", "30d", "--when-full", "refuse")
    assert relays.setting(1, TRUCK, "quota_bytes") == (20 * 2**20, "pattern /fleet/**")
    assert relays.setting(1, f"{TRUCK}/dead-letters") == (30 * DAY_MS, f"jobs of {TRUCK}")
    assert "whole part" in relays.run(1, "topic", "create", "/fleet/truck-*", code=1)

    relays.publish(1, [TRUCK, f"{TRUCK}/dead-letters"])
    relays.run(1, "topic", "delete", TRUCK, "--yes", **ERASING)
    assert relays.setting(1, f"{TRUCK}/dead-letters", "when_full")[0] == "refuse"
    relays.run(1, "topic", "set", TRUCK, "--quota", "30MiB")
    assert relays.setting(1, TRUCK) == (7 * DAY_MS, "default")
    assert relays.setting(1, f"{TRUCK}/dead-letters")[0] == 30 * DAY_MS

    relays.run(1, "topic", "create", VAN)
    relays.publish(1, [TRUCK, VAN], replicas=2)
    for _ in range(2):
        said = relays.run(1, "topic", "delete", "/fleet/**", "--yes", **ERASING)
        assert f"stay, such as {VAN}" in said
    relays.run(1, "topic", "create", "/fleet/*")
    assert (relays.readable(1, TRUCK), relays.readable(1, VAN)) == ([], [b"on"])


@pytest.mark.parametrize("relays", [2], indirect=True)
def test_repeating_token_new_confirms_only_the_same_valid_token(relays, eventually):
    out, config = relays.folder / "bob.token", relays.folder / "relay-1/relay.toml"
    words = "token", "new", "--scope", "read", "--topic", ROOM, "--days", 1, "--out", out, "bob"
    relays.run(1, *words)
    token = out.read_text()
    relays.run(1, *words)
    assert "already exists" in relays.run(1, *words, "--scope", "publish", code=1)
    assert out.read_text() == token

    listing = "node", "token", "list", "--config", config
    assert run_command(*listing).stdout.count("bob") == 1
    assert run_command("node", "token", "revoke-user", "--config", config, "bob").returncode == 0
    assert "bob" not in run_command(*listing).stdout
    eventually(lambda: not relays.admits(1, token.strip()), WAIT_S)
    assert "already exists" in relays.run(1, *words, code=1)


@pytest.mark.parametrize("relays", [2], indirect=True)
@pytest.mark.long
def test_a_withdrawn_change_deletes_nothing_also_at_a_new_disk(relays):
    assert relays.setting(1, f"{TRUCK}/dead-letters", "when_full")[0] == "refuse"
    relays.run(1, "topic", "set", TRUCK, "--quota", "30MiB")
    relays.publish(1, [ROOM, TRUCK, VAN], replicas=2)
    relays.stop(2)
    alone = {"code": 1, **ERASING}
    relays.run(1, "topic", "set", ROOM, "--retention", "1s", "--yes", "--wait-s", 1, **alone)
    for _ in range(2):
        relays.run(1, "topic", "delete", "/fleet/**", "--yes", "--wait-s", 0, **alone)
    assert len(relays.described(1, "/fleet/**")["changes"]) == 1
    for name in ROOM, "/fleet/**":
        relays.run(1, "topic", "set", name, "--retention", "30d", "--wait-s", 0, code=1)
    relays.start(2)
    relays.destroy(2)
    relays.start(2)
    relays.wait_until_all_hold(3)
    assert [relays.readable(2, topic) for topic in (ROOM, TRUCK, VAN)] == [[b"on"]] * 3
    assert relays.setting(2, TRUCK, "quota_bytes")[0] == 30 * 2**20


@pytest.mark.parametrize("relays", [2], indirect=True)
@pytest.mark.long
def test_adopting_with_a_new_key_keeps_the_cut_offs(relays, eventually):
    relays.publish(1, [ROOM, TRUCK], replicas=2)
    relays.run(1, "topic", "set", ROOM, "--retention", "1s", "--yes", **ERASING)
    relays.run(1, "topic", "set", ROOM, "--retention", "1d")
    relays.run(1, "topic", "delete", "/fleet/**", "--yes", **ERASING)
    relays.run(1, "topic", "create", "/fleet/**")
    before = [relays.described(1, name)["cutOffs"] for name in (ROOM, "/fleet/**")]
    assert all(before)
    create_key_file(relays.folder / "new.key", key := SigningKey.generate())
    relays.edit("operator_keys = .*", f'operator_keys = ["{key.public_field.hex()}"]')
    for number in 1, 2:
        relays.stop(number)
        relays.start(number)
    relays.run(1, "cluster", "adopt", "--yes", key="new.key")
    assert "cluster adopt" not in relays.warnings(1)
    relays.destroy(2)
    relays.start(2)
    eventually(lambda: relays.setting(2, ROOM)[0] == DAY_MS, WAIT_S)
    assert [relays.described(2, name)["cutOffs"] for name in (ROOM, "/fleet/**")] == before


@pytest.mark.parametrize("relays", [2], indirect=True)
@pytest.mark.long
def test_a_relay_of_the_last_release_takes_every_change(relays, eventually):
    source = source_of()
    relays.destroy(2)
    Cluster.start(relays, 2, variables={"PYTHONPATH": str(source)})
    relays.publish(1, [ROOM, TRUCK], b"old", replicas=2)
    relays.run(1, "topic", "set", ROOM, "--retention", "1s", "--yes", **ERASING)
    eventually(lambda: not relays.readable(1, ROOM), WAIT_S)
    assert "2 of 2" in relays.run(1, "topic", "set", ROOM, "--retention", "1d")
    assert "2 of 2" in relays.run(1, "topic", "delete", "/fleet/**", "--yes", **ERASING)
    assert "2 of 2" in relays.run(2, "topic", "create", "/fleet/**")
    at = "--gateway", relays.at(1).gateway, "--token-file", relays.folder / "app.token"
    words = "topic", "set", ROOM, "--quota", "30MiB", "--key", relays.folder / "operator.key"
    assert run_from(source, *words, *at).returncode == 0
    relays.publish(2, [ROOM, TRUCK], b"new", replicas=2)
    assert "refused" not in relays.warnings(1) + relays.warnings(2)
    relays.stop(2)
    relays.start(2)
    for number in 1, 2:
        assert [relays.readable(number, topic) for topic in (ROOM, TRUCK)] == [[b"new"]] * 2


@pytest.mark.parametrize("relays", [2], indirect=True)
@pytest.mark.long
def test_a_message_that_is_dated_just_before_a_deletion_is_signed_again(relays):
    with relays.relay(1).client() as client:
        cluster = client.described("/v1/cluster/topics")
    values = {"carried": False, "deleted_ms": int(cluster["timeMs"]) + 3000}
    change = Change(
        subject=ChangeSubject.of_topics(TRUCK), values=values, network=cluster["network"]
    )
    relays.post(1, change.signed(read_key_file(relays.folder / "erase.key")))
    relays.eventually(lambda: relays.described(1, TRUCK)["deletedMs"], WAIT_S)
    relays.publish(1, [TRUCK])
    assert relays.readable(1, TRUCK) == [b"on"]


@pytest.mark.parametrize("relays", [2], indirect=True)
@pytest.mark.long
def test_an_import_brings_nothing_deleted_back(relays):
    data, export = relays.folder / "relay-2/data", relays.folder / "export.jsonl"
    relays.publish(1, [ROOM, TRUCK, VAN], replicas=2)
    relays.stop(2)
    assert run_command("store", "export", data, "--out", export).returncode == 0
    relays.start(2)
    relays.run(1, "topic", "set", ROOM, "--retention", "1s", "--yes", **ERASING)
    relays.run(1, "topic", "delete", TRUCK, "--yes", **ERASING)
    changes = (data / "changes.json").read_bytes()
    relays.destroy(2)
    assert "3 messages stored" in run_command("store", "import", data, export).stdout

    (informed := relays.folder / "informed").mkdir()
    (informed / "changes.json").write_bytes(changes)
    done = run_command("store", "import", informed, export)
    # The retention's cut-off covers a message only if that was a second old by then.
    assert done.stdout.startswith(("1 messages stored", "2 messages stored"))
    assert "messages stay deleted" in done.stderr
    relays.start(2)
    for number in 2, 1:
        assert [relays.readable(number, x) for x in (ROOM, TRUCK, VAN)] == [[], [], [b"on"]]
