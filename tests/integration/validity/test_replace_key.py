"""`policy replace-key` retires a writer's key; a version that merely drops one revokes it."""

import json
import pickle
import time
from random import Random
from types import SimpleNamespace

import pytest
from archives import archive_of
from planned_stream import rows
from ports import held_port

from luxrelay import Client, connect
from luxrelay.archive.policies import current_rules
from luxrelay.archive.query.reader import ArchiveReader
from luxrelay.archive.tables.folder import open_folder
from luxrelay.archive.upkeep.verification import verify
from luxrelay.bus import lane
from luxrelay.bus.proofs import id_list
from luxrelay.cli.main import main
from luxrelay.cli.policy import close as _policy_close
from luxrelay.cli.policy import replace as _policy_replace
from luxrelay.client import LaneSigner, Query
from luxrelay.client.io.http_relay import HttpRelay
from luxrelay.errors import KeyOverwrittenError, PublishError
from luxrelay.keyfile import create_key_file
from luxrelay.spark.rows.rules import ArchiveRules
from luxrelay.spark.source import LuxRelaySource
from luxrelay.spark.source.options import SourceOptions
from luxrelay.sync.messages import WireMessage
from luxrelay.testing.cases.owners import JOINS, OUTSIDER, OWNER, STAYS, address
from luxrelay.testing.cases.validity import listing
from luxrelay.testing.messages import NAMESPACE, signing_key

from .test_owners import publish
from .test_policy_spread import TOPIC, Relay, now_ms

pytestmark = pytest.mark.slow
OWNERS = {TOPIC: address(OWNER)}
UNUSED = "--allow-unused"


class Firm:
    """A relay whose topic lists `STAYS` and `OUTSIDER`."""

    def __init__(self, node, folder):
        self.first = listing(1, STAYS, OUTSIDER, start_ms=1)
        node.patterns = [f"{TOPIC}/*"]  # for dead letters
        self.relay = Relay(node, self.first)
        self.connection = connect(self.relay.at.gateway, self.relay.token)
        self.key = folder / "owner.pem"
        create_key_file(self.key, signing_key(number=OWNER))
        self.while_waiting, self.slept_s = lambda: None, 0

    def publish(self, sender, *texts):
        publish(self.connection, sender, TOPIC, *texts)

    def replace(self, old, new, *more):
        keys = "--old", address(old).hex(), "--new", address(new).hex(), "--key", str(self.key)
        where = "--topic", TOPIC, "--gateway", self.relay.at.gateway
        return main(["policy", "replace-key", *where, *keys, *more])

    def listed(self, kind="retirements"):
        with self.connection.client() as client:
            return [each["messages"] for each in client.policy(NAMESPACE)[kind]]

    def counted(self):
        with Client(self.connection, owners=OWNERS) as client:
            return sorted(each.text for each in client.history(TOPIC))


@pytest.fixture
def firm(new_node, tmp_path, monkeypatch):
    made = Firm(new_node("home"), tmp_path)
    monkeypatch.setenv("LUXRELAY_TOKEN", made.relay.token)

    def sleep(seconds):
        made.slept_s += seconds
        made.while_waiting()

    clock = SimpleNamespace(time_ns=time.time_ns, monotonic=lambda: made.slept_s, sleep=sleep)
    monkeypatch.setattr(_policy_replace, "time", clock)
    return made


def test_the_past_counts_after_every_step_and_the_old_key_is_refused(firm, monkeypatch):
    def give(relays, name, documents):
        if last and documents[0].startswith(b"lux.retire"):
            firm.publish(STAYS, last.pop())  # after the list was made
        step(relays, name, documents)
        seen.append(firm.counted())

    seen, last, step = [], ["b"], _policy_replace._give
    monkeypatch.setattr(_policy_replace, "_give", give)
    firm.publish(STAYS, "a")

    assert firm.replace(STAYS, JOINS, UNUSED) == 0

    assert seen == [["a"]] * 2 + [["a", "b"]] * 4
    assert (firm.listed(), firm.slept_s) == ([1, 1], 10)
    with pytest.raises(PublishError, match="1003"):
        firm.publish(STAYS, "too late")
    firm.publish(JOINS, "c")
    assert firm.replace(JOINS, STAYS + 100, UNUSED) == 0
    with Client(firm.connection, owners=OWNERS) as client:
        jobs = client.subscribe(TOPIC, group="workers")
        assert sorted(jobs.receive(120).text for _ in range(3)) == ["a", "b", "c"]


def test_a_packed_job_of_a_retired_key_is_retried(firm):
    publish(firm.connection, STAYS, TOPIC, *map(str, range(50)), pack=True)
    with Client(firm.connection) as client:
        jobs = client.subscribe(TOPIC, group="workers")
        while not (job := jobs.receive(120)).index:
            job.ack()
        job.reject()
        assert client.subscribe(f"{TOPIC}/dead-letters").receive(120)
    assert firm.replace(STAYS, JOINS, UNUSED) == 0

    assert main(["group", "retry", TOPIC, "--all", "--gateway", firm.relay.at.gateway]) == 0

    with Client(firm.connection, owners=OWNERS) as client:
        jobs = client.subscribe(TOPIC, group="workers")
        assert job.text in (jobs.receive(120).text for _ in range(50))


def test_a_long_past_counts_everywhere_and_a_new_content_for_an_old_slot_nowhere(
    firm, new_node, monkeypatch, tmp_path
):
    monkeypatch.setattr(id_list, "ENTRIES_MAX", 3)  # four levels
    texts = [f"order {number:02}" for number in range(40)]
    with Client(firm.connection, key=signing_key(number=STAYS)) as client:
        for each in texts:
            client.publish(TOPIC, each)
    assert firm.replace(STAYS, JOINS, UNUSED) == 0
    assert (firm.listed(), firm.counted()) == ([40], texts)

    unaware = Relay(new_node("unaware"), firm.first)
    key, policy_hash = signing_key(number=STAYS), firm.first.policy.policy_hash
    forged = [
        LaneSigner(key, NAMESPACE, policy_hash=policy_hash, next_seq=seq).sign(b"forged", now_ms())
        for seq in (1, 41)
    ]
    with connect(unaware.at.gateway, unaware.token).client() as client:
        assert all(each.stored for each in client.publish(forged))
    with firm.connection.client() as client:
        assert not any(each.stored for each in client.publish(forged))
        honest = list(client.messages(Query(namespace_id=lane(NAMESPACE, key.public_field))))

    tokens = {each.at.gateway: each.token for each in (unaware, firm.relay)}
    with Client(connect(tokens), owners=OWNERS) as client:
        assert "forged" not in [each.text for each in client.history(TOPIC)]
    with Client(firm.connection, owners=OWNERS) as client:
        subscriber = client.subscribe(TOPIC)
        assert [subscriber.receive(120).text for _ in texts] == texts

    options = {"relays": f"{firm.relay.at.sync},{unaware.at.sync}", "subscribe": TOPIC}
    options |= {"rows": "messages", "owners": json.dumps({TOPIC: address(OWNER).hex()})}
    reader = (source := LuxRelaySource(options)).reader(source.schema())
    tasks = pickle.loads(pickle.dumps(reader.partitions()))  # noqa: S301
    assert sorted(text for _, text in rows(reader, tasks)) == texts

    given = ArchiveRules.of([firm.first], network="test")
    kept = {"honest": [(x.header.encode(), x.blob) for x in honest]}
    kept["beyond"] = [(forged[1].header, b"forged")]
    for name, messages in kept.items():
        wire = [WireMessage(*each, now_ms(), now_ms()) for each in messages]
        path = archive_of(tmp_path / name, wire)
        current_rules(given, open_folder(path), SourceOptions(relays=(firm.relay.at.sync,)))
        wrong = verify(ArchiveReader(path), rng=Random(1), rules=given).wrong
        assert bool(wrong) is (name == "beyond")


def test_a_key_that_goes_on_publishing_is_not_retired(firm, capsys):
    firm.while_waiting = lambda: firm.publish(STAYS, "more")

    assert firm.replace(STAYS, JOINS, UNUSED, "--wait-s", "1") == 1

    assert "both keys stay listed" in capsys.readouterr().err
    firm.publish(STAYS, "old")
    firm.publish(JOINS, "new")
    assert {"old", "new"} <= set(firm.counted())


def test_a_revoked_key_stays_revoked(firm, capsys):
    firm.publish(STAYS, "honest")
    firm.publish(OUTSIDER, "stolen")
    with firm.connection.client() as client:
        client.publish_policy(NAMESPACE, [listing(2, STAYS, start_ms=2).encode()], backdate=True)

    assert firm.replace(OUTSIDER, JOINS) == 1
    assert firm.replace(STAYS, JOINS, UNUSED) == 0
    assert firm.replace(OUTSIDER, JOINS) == 1  # it is not taken for a repeated run

    assert capsys.readouterr().err.count("does not list this key") == 2
    assert firm.counted() == ["honest"]


def test_a_silent_key_is_retired_only_once_the_new_one_has_published(firm, capsys):
    firm.publish(STAYS, "a")

    assert firm.replace(STAYS, JOINS, "--wait-s", "5") == 1

    assert "the new key has published nothing" in capsys.readouterr().err
    assert firm.slept_s == 5
    firm.publish(STAYS, "b")
    firm.while_waiting = lambda: firm.publish(JOINS, "new")
    assert firm.replace(STAYS, JOINS, "--quiet-s", "1") == 0
    assert firm.listed() == [2]


def test_a_relay_that_is_down_ends_the_command_with_the_advice_to_repeat_it(firm, capsys):
    assert firm.replace(STAYS, JOINS, "--gateway", f"127.0.0.1:{held_port()}") != 0
    assert "give this command again" in capsys.readouterr().err


def test_an_interrupted_run_can_be_repeated(firm, monkeypatch):
    def interrupt(*arguments, give=_policy_replace._give):
        give(*arguments)
        if firm.listed():
            raise KeyboardInterrupt

    firm.publish(STAYS, "a")
    with monkeypatch.context() as patch:
        patch.setattr(_policy_replace, "_give", interrupt)
        assert firm.replace(STAYS, JOINS, UNUSED) != 0
    assert firm.listed() == [1]

    assert firm.replace(STAYS + 100, JOINS) == 1  # a mistyped key
    assert firm.replace(STAYS, JOINS, UNUSED) == firm.replace(STAYS, JOINS) == 0

    assert (sum(firm.listed()), firm.counted()) == (1, ["a"])


def test_what_does_not_fit_is_not_begun(firm, monkeypatch, capsys):
    monkeypatch.setattr("luxrelay.bus.policies.closure.ENTRIES_MAX", 2)
    monkeypatch.setattr(_policy_replace, "_RESERVED_PARTS", 254)
    firm.publish(STAYS, "a", "b", "c")
    firm.publish(OUTSIDER, "d")
    assert firm.replace(STAYS, JOINS, UNUSED) == 0

    assert firm.replace(OUTSIDER, JOINS, UNUSED) == 1
    assert "needs 2 of the topic's 256 closure parts, and 1 are" in capsys.readouterr().err
    monkeypatch.setattr(
        _policy_close, "_settled_policy", lambda *_: listing(3, OUTSIDER, JOINS, start_ms=1).policy
    )
    monkeypatch.setattr(_policy_close, "PARTS_MAX", 1)
    where = "--topic", TOPIC, "--gateway", firm.relay.at.gateway
    assert main(["policy", "close", *where, "--key", str(firm.key)]) == 1
    # One part, because it need not list the retired key's messages.
    assert "needs 1 of" in capsys.readouterr().err

    assert (firm.listed(), firm.listed("closures")) == ([3], [])


def test_a_table_keeps_the_values_of_a_retired_key_and_drops_those_of_a_revoked_one(
    new_node, tmp_path, monkeypatch, eventually
):
    node = new_node("tables")
    node.sections["store"] |= {"ttl_ms": 2000, "expire_interval_ms": 1000}
    node.tables = '[[namespace]]\npattern = "/**"\nkeep_latest = true\n'
    firm = Firm(node, tmp_path)
    monkeypatch.setenv("LUXRELAY_TOKEN", firm.relay.token)
    for sender, key in ((STAYS, "box"), (STAYS, "crate"), (OUTSIDER, "crate")):
        with Client(firm.connection, key=signing_key(number=sender)) as client:
            client.publish(TOPIC, f"of {sender}", key=key)

    with Client(firm.connection, owners=OWNERS) as reader, reader.table(TOPIC) as table:
        eventually(lambda: not reader.history(TOPIC).messages, every_s=0.2)
        assert table["crate"].text == f"of {OUTSIDER}"
        assert firm.replace(STAYS, JOINS, UNUSED, "--quiet-s", "1") == 0
        with firm.connection.client() as raw:
            version = raw.policy(NAMESPACE)["policies"][0]["version"] + 1
            raw.publish_policy(NAMESPACE, [listing(version, JOINS, start_ms=now_ms()).encode()])
        eventually(lambda: set(table) == {"box"})
        assert reader.get(TOPIC, "box").text == f"of {STAYS}"
        for read in (table.get, lambda key: reader.get(TOPIC, key)):
            with pytest.raises(KeyOverwrittenError):
                read("crate")


def test_a_table_drops_a_key_that_is_revoked_while_it_reads_again_for_an_earlier_version(
    new_node, tmp_path, monkeypatch, eventually
):
    node = new_node("tables")
    node.tables = '[[namespace]]\npattern = "/**"\nkeep_latest = true\n'
    firm = Firm(node, tmp_path)
    for sender in (STAYS, OUTSIDER):
        with Client(firm.connection, key=signing_key(number=sender)) as client:
            client.publish(TOPIC, f"of {sender}", key="crate")

    def publish_next():
        with firm.connection.client() as raw:
            raw.publish_policy(NAMESPACE, [listing(*versions.pop(0), start_ms=now_ms()).encode()])

    def page(relay, topic, cursor, **options):
        if versions and not cursor:
            publish_next()
        return table_page(relay, topic, cursor, **options)

    versions, table_page = [(2, STAYS, OUTSIDER, JOINS), (3, STAYS)], HttpRelay.table_page
    with Client(firm.connection, owners=OWNERS) as reader, reader.table(TOPIC) as table:
        monkeypatch.setattr(HttpRelay, "table_page", page)
        publish_next()
        eventually(lambda: "overwritten the record key 'crate'" in table.incomplete, 30)
        assert not table
