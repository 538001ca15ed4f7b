"""Encrypted topics, from `luxrelay readers` to the readers, at a relay with default limits."""

import json
import threading
from base64 import b64decode
from contextlib import suppress
from dataclasses import replace

import pytest
from ports import held_port

from luxrelay import Client, Group
from luxrelay.bus import SigningKey, sender_address, topic_namespace
from luxrelay.bus.encryption.keyring import Keyring
from luxrelay.bus.encryption.records import ENCRYPTED_MARKER, RecordEncryptor
from luxrelay.bus.inclusion import MessageProof
from luxrelay.bus.model.events import Refused
from luxrelay.bus.policies.policy_json import policy_from_json
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.bus.policy import Identity, IdentityType
from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.cli.main import main
from luxrelay.client import DeadLetter, LaneSigner, connect
from luxrelay.errors import (
    ClientFileError,
    ClientRefusedError,
    DecryptionError,
    ProofError,
    PublishError,
    RequestFailedError,
)
from luxrelay.keyfile import create_key_file
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import DataFolder

from .conftest import PATIENCE_S, now_ms

pytestmark = pytest.mark.slow
NAME = "Zoë Quixote"
"""Every text has it, and the last test looks for it in the relay's files."""


class Firms:
    """The keys of one relay's users, and their commands."""

    def __init__(self, node):
        self.folder = node.folder
        names = "operator", "owner", "carrier", "insurer", "shop"
        self.keys = {name: SigningKey.generate() for name in names}
        for name, key in self.keys.items():
            create_key_file(self.folder / f"{name}.pem", key)
            (self.folder / f"{name}.pub").write_text(f"0x{key.public_field.hex()}\n")
        self.owner = sender_address(self.keys["owner"].public_field).hex()
        node.sections["node"]["operator_keys"] = [self.keys["operator"].public_field.hex()]
        node.sections["node"]["erase_keys"] = node.sections["node"]["operator_keys"]
        node.sections["node"] |= {"packs": True, "pack_format": 2}
        node.sections |= {"limits": {}, "gateway": {"listen": "127.0.0.1:0"}}
        node.tables = '[[namespace]]\npattern = "/test/**"\nkeep_latest = true\n'
        DataFolder(self.folder / "data").identity()
        tokens = TokenFile(self.folder / "data", 10)
        token, _ = tokens.new("app", ("read", "publish", "admin"), now_ms())
        (self.folder / "token").write_text(token)
        (self.folder / "token").chmod(0o600)
        self.relay = connect(node.start().gateway, token, connect_s=PATIENCE_S)

    def run(self, *words, key=None):
        access = "--gateway", self.relay.url, "--token-file", str(self.folder / "token")
        own = ("--key", str(self.folder / f"{key}.pem")) if key else ()
        return main([*words, *own, *access])

    def readers(self, action, topic, name, *more, key="owner"):
        operator = ("--operator-key", str(self.folder / "operator.pem")) * (action == "add")
        reader = str(self.folder / f"{name}.pub")
        return self.run("readers", action, topic, reader, *operator, *more, key=key)

    def client(self, name, topic=None, **options):
        owners = {topic: self.owner} if topic else None
        return Client(self.relay, key=self.keys[name], **{"owners": owners, **options})

    def policy(self, topic):
        with self.relay.client() as client:
            return policy_from_json(client.policy(topic_namespace(topic))["policies"][0])

    def publish_raw(self, topic, blob_of, policy=None):
        """Sign a blob with a new key, as a program of an outsider would; return the receipt."""
        key, name = SigningKey.generate(), topic_namespace(topic)
        signer = LaneSigner(key, name, policy_hash=(policy or self.policy(topic)).policy_hash)
        blob = blob_of(sender_address(key.public_field))
        with self.relay.client() as client:
            return client.publish([signer.sign(blob, now_ms())])[0]


@pytest.fixture(scope="module")
def firms(module_node):
    return Firms(module_node)


@pytest.fixture
def orders(firms, topic, capsys):
    """An encrypted topic that the carrier may read."""
    assert firms.readers("add", topic, "carrier") == 0
    capsys.readouterr()
    return topic


def received(subscriber, count):
    return [subscriber.receive(PATIENCE_S) for _ in range(count)]


def encrypted_for(policy, topic, text, key=None):
    def blob_of(sender):
        public_key = Keyring.of(policy).public_key
        encryptor = RecordEncryptor(public_key, topic_namespace(topic), sender)
        return encryptor.encrypt_blob(wrap(text, MessageEnvelope(key=key)))

    return blob_of


@pytest.mark.parametrize("pack", [True, False])
def test_every_way_of_reading_gives_what_was_sent(firms, orders, pack):
    count = 700 if pack else 5
    sent = [
        (f"{NAME} {n}", {"who": NAME} if n % 2 else {}, f"{n}", f"o-{n % 3}") for n in range(count)
    ]
    with firms.client("shop", orders, pack=pack) as shop:
        for text, attributes, job_id, key in sent:
            shop.send(orders, text, attributes=attributes, id=job_id, key=key)
        shop.delete(orders, "o-0")

    def fields(messages):
        return [(x.text, x.attributes, x.id, x.key) for x in messages if not x.deleted]

    with firms.client("carrier", orders) as carrier:
        messages = received(carrier.subscribe(orders), count + 1)
        assert fields(messages) == sent
        assert {(x.encrypted, x.packed) for x in messages[:-1]} == {(True, pack)}
        assert fields(carrier.history(orders, 1000).messages) == sent
        newest = {row[3]: row for row in sent if row[3] != "o-0"}
        with carrier.table(orders) as table:
            assert {key: fields([x])[0] for key, x in table.items()} == newest
        assert fields([carrier.get(orders, "o-1")]) == [newest["o-1"]]


def test_a_running_sender_and_reader_follow_changes_of_the_readers(firms, orders, tmp_path):
    events = []
    with firms.client("shop", orders) as shop, firms.client("carrier", orders) as carrier:
        shop.publish(orders, f"{NAME} 1")
        following = carrier.subscribe(orders, position=tmp_path / "position")
        assert following.receive(PATIENCE_S).text == f"{NAME} 1"
        assert firms.readers("add", orders, "insurer") == 0
        shop.publish(orders, f"{NAME} 2")
        assert following.receive(PATIENCE_S).text == f"{NAME} 2"
        assert firms.readers("remove", orders, "carrier") == 0
        shop.publish(orders, f"{NAME} 3")
        with pytest.raises(DecryptionError, match="removed"):
            following.receive(PATIENCE_S)
        following.close()

    with firms.client("insurer", orders) as insurer:
        texts = [x.text for x in received(insurer.subscribe(orders, on_event=events.append), 2)]
        page = insurer.history(orders)
    assert texts == [x.text for x in page.messages] == [f"{NAME} 2", f"{NAME} 3"]
    (refused,) = (each for each in events if isinstance(each, Refused))
    assert (refused.seq, "before this reader" in refused.reason) == (1, True)
    assert page.refused == [refused]

    assert firms.readers("add", orders, "carrier", "--past") == 0
    with firms.client("carrier", orders) as carrier:
        resumed = carrier.subscribe(orders, position=tmp_path / "position")
        assert resumed.receive(PATIENCE_S).text == f"{NAME} 3"


def test_an_open_client_reads_the_past_as_soon_as_it_is_given(firms, orders):
    with firms.client("shop", orders) as shop:
        shop.publish(orders, NAME, key="o-1")
    assert firms.readers("add", orders, "insurer") == 0
    with firms.client("insurer", orders) as first, firms.client("insurer", orders) as second:
        assert first.history(orders).messages == second.history(orders).messages == []
        assert firms.readers("add", orders, "insurer", "--past") == 0
        assert first.subscribe(orders).receive(PATIENCE_S).text == NAME
        assert second.get(orders, "o-1").text == NAME


def test_an_open_table_follows_what_its_reader_may_read(firms, orders, eventually):
    def text_of(table):
        try:
            return table["o-1"].text
        except DecryptionError as error:
            return error.reason

    with firms.client("shop", orders) as shop, firms.client("insurer", orders) as insurer:
        shop.publish(orders, NAME, key="o-1")
        shop.delete(orders, "o-2")
        assert firms.readers("add", orders, "insurer") == 0
        table = insurer.table(orders)
        assert list(table) == ["o-1"]
        assert insurer.get(orders, "o-2") is None
        assert text_of(table) == "earlier"
        assert firms.readers("add", orders, "insurer", "--past") == 0
        eventually(lambda: text_of(table) == NAME)

        assert firms.readers("remove", orders, "insurer") == 0
        shop.publish(orders, f"{NAME} again", key="o-1")
        eventually(lambda: text_of(table) == "removed")
        assert "has removed" in table.incomplete
        with pytest.raises(DecryptionError, match="has removed"):
            table.values()


def test_a_table_takes_no_deletion_that_does_not_decrypt(firms, orders, eventually):
    with firms.client("shop", orders) as shop:
        shop.publish(orders, NAME, key="o-1")
    deletion = wrap(b"", MessageEnvelope(key="o-1", deleted=True))
    with firms.client("carrier", orders) as carrier:
        written_ms = carrier.get(orders, "o-1").header.timestamp
        eventually(lambda: now_ms() > written_ms)
        assert firms.publish_raw(orders, lambda _: deletion).stored
        for read in (lambda: carrier.get(orders, "o-1"), lambda: carrier.table(orders)["o-1"].text):
            with pytest.raises(DecryptionError, match="damaged"):
                read()


def test_the_relay_refuses_a_replaced_key_at_once_but_not_a_repeated_command(firms, orders):
    before = firms.policy(orders)
    assert firms.publish_raw(orders, encrypted_for(before, orders, b"a"), before).stored
    assert firms.readers("remove", orders, "carrier") == 0
    receipt = firms.publish_raw(orders, encrypted_for(before, orders, b"b"), before)
    assert (receipt.stored, "present key" in receipt.reason) == (False, True)
    assert firms.readers("remove", orders, "carrier") == 0
    assert firms.policy(orders).version == before.version + 1


@pytest.mark.parametrize("options", [{}, {"encrypted": ["**"]}])
def test_a_sender_without_the_owner_is_told_what_to_give(firms, orders, options):
    with firms.client("shop", **options) as shop, pytest.raises(PublishError, match="owners="):
        shop.publish(orders, NAME)


def test_the_command_for_requests_names_its_own_option(firms, orders, capsys):
    assert firms.run("request", orders, NAME, "--wait-s", str(PATIENCE_S), key="shop") != 0
    assert "--topic-owner ADDRESS" in capsys.readouterr().err


def test_a_topic_whose_messages_were_deleted_can_be_encrypted(firms, topic, eventually):
    with firms.client("shop") as shop:
        shop.publish(topic, "public")
    assert firms.run("topic", "delete", topic, "--yes", key="operator") == 0
    eventually(lambda: firms.readers("add", topic, "carrier") == 0, every_s=0.2)


def test_a_sender_takes_no_missing_policy_for_a_plain_one(firms, topic):
    with firms.client("owner", topic) as owner, pytest.raises(PublishError, match="no relay shows"):
        owner.publish(topic, NAME)


def test_a_record_that_outgrows_the_limit_is_refused_alone_and_given_back(firms, orders):
    largest = NAME.encode().ljust(2 * 1024 * 1024 - 147)
    with firms.client("shop", orders) as shop:
        with pytest.raises(PublishError, match="148 bytes") as caught:
            shop.publish(orders, largest)
        assert caught.value.payloads == (largest,)
        assert shop.publish(orders, NAME).seq == 1


@pytest.mark.parametrize("reason", ["not_listed", "no_owner", "unknown_key"])
def test_who_is_no_reader_gets_an_error_and_fails_no_job(firms, orders, reason):
    with firms.client("shop", orders) as shop:
        shop.publish(orders, NAME, key="o-1")
    group = Group("billing", max_attempts=1)
    # No relay has a policy of a mistyped owner.
    mistyped = {"owners": {orders: "12" * 20}} if reason == "unknown_key" else {}
    with firms.client("insurer", orders if reason == "not_listed" else None, **mistyped) as insurer:
        ways = (
            lambda: insurer.subscribe(orders).receive(PATIENCE_S),
            lambda: insurer.history(orders),
            lambda: insurer.get(orders, "o-1"),
            lambda: insurer.table(orders),
            lambda: insurer.work(orders, print, group=group),
        )
        for read in ways:
            with pytest.raises(DecryptionError) as caught:
                read()
            assert caught.value.reason == reason
    with firms.client("carrier", orders) as carrier:
        job = carrier.subscribe(orders, group=group).receive(PATIENCE_S)
        assert (job.text, job.attempt) == (NAME, 1)
        job.ack()


def test_a_job_from_before_a_worker_waits_for_another_one(firms, orders, monkeypatch):
    monkeypatch.setattr("luxrelay.client.core.groups.member._EARLIER_RETRY_MS", 100)
    group = Group("billing", max_attempts=1, ordered="key")
    with firms.client("shop", orders, pack=True) as shop:
        shop.publish(orders, "old", key="o-1")
        assert firms.readers("add", orders, "insurer") == 0
        shop.send(orders, "behind it", key="o-1")
        shop.send(orders, "new", key="o-2")
    for name, expected in (("insurer", ["new"]), ("carrier", ["old", "behind it"])):
        with firms.client(name, orders) as worker:
            jobs = worker.subscribe(orders, group=group, ack="next")
            assert [(x.text, x.attempt) for x in received(jobs, len(expected))] == [
                (x, 1) for x in expected
            ]
            jobs.ack()


def test_the_marker_means_nothing_at_a_plain_topic(firms, topic):
    with firms.client("shop") as shop:
        shop.publish(topic, ENCRYPTED_MARKER + b"mine")
        assert shop.subscribe(topic).receive(PATIENCE_S).payload == ENCRYPTED_MARKER + b"mine"


def test_the_records_of_an_outsider_are_reported_and_stop_nobody(firms, orders):
    first = firms.policy(orders)
    assert firms.readers("add", orders, "insurer") == 0
    assert firms.publish_raw(orders, lambda _: wrap(b"clear", MessageEnvelope(key="o-2"))).stored
    assert firms.publish_raw(orders, encrypted_for(first, orders, b"old", "o-1")).stored
    with firms.client("shop", orders) as shop:
        shop.publish(orders, NAME, key="o-1")
    for group in (None, Group("billing", ordered="key")):
        events = []
        with firms.client("insurer", orders) as insurer:
            reader = insurer.subscribe(orders, group=group, on_event=events.append, ack="next")
            texts = []
            while not texts or sum(isinstance(each, Refused) for each in events) < 2:
                texts += [each.text for each in filter(None, [reader.receive(0.1)])]
        assert texts == [NAME]
        assert all("damaged" in x.reason for x in events if isinstance(x, Refused))
    with (
        firms.client("insurer", orders) as insurer,
        pytest.raises(DecryptionError, match="damaged"),
    ):
        insurer.get(orders, "o-2")


@pytest.mark.parametrize("pack", [True, False])
def test_a_dead_letter_and_its_error_open_only_for_readers(firms, orders, capsys, pack):
    with firms.client("shop", orders, pack=pack) as shop:
        for text in ("first", "second"):
            shop.send(orders, f"{NAME} {text}", key=text, attributes={"who": NAME})
    with firms.client("carrier", orders) as carrier:
        jobs = carrier.subscribe(orders, group="billing")
        jobs.receive(PATIENCE_S).ack()
        jobs.receive(PATIENCE_S).reject(f"no account for {NAME}")
        stored = carrier.subscribe(f"{orders}/dead-letters").receive(PATIENCE_S).payload
        letter = DeadLetter.decode(stored)
        assert (letter.encrypted, letter.payload, letter.key) == (True, None, "second")
        assert letter.encode() == stored
        opened = carrier.decrypt_letter(letter)
        assert (opened.payload.decode(), opened.attributes) == (f"{NAME} second", {"who": NAME})
        assert opened.error == f"no account for {NAME}"

        assert firms.run("group", "dead-letters", orders) == 0
        assert capsys.readouterr().out.count("(encrypted)") == 2
        firms.run("group", "dead-letters", orders, "--owner", firms.owner, "--json", key="carrier")
        (shown,) = json.loads(capsys.readouterr().out)
        assert (b64decode(shown["payload"]), shown["error"]) == (opened.payload, opened.error)

        assert firms.run("group", "retry", orders, "--all") == 0
        again = jobs.receive(PATIENCE_S)
        assert again.text == f"{NAME} second"
        again.ack()


def test_the_rest_of_a_pack_opens_after_a_record_key_is_erased(firms, orders, eventually):
    with firms.client("shop", orders, pack=True) as shop:
        for n in range(40):
            shop.send(orders, f"{NAME} {n}", key=f"o-{n % 2}", attributes={"n": str(n)})
    assert (
        firms.run("erase", "--topic", orders, "--record-key", "o-0", "--yes", key="operator") == 0
    )
    kept = [(f"{NAME} {n}", {"n": str(n)}) for n in range(1, 40, 2)]
    with firms.client("carrier", orders) as carrier:
        eventually(
            lambda: [(x.text, x.attributes) for x in carrier.history(orders).messages] == kept
        )
        messages = received(carrier.subscribe(orders), len(kept))
    assert [(each.text, each.attributes) for each in messages] == kept
    assert MessageProof.decode(messages[-1].proof(disclose=True)).disclosed().text == kept[-1][0]


def test_a_worker_that_is_removed_while_it_waits_fails_no_job(firms, orders):
    group = Group("billing", max_attempts=1)
    with firms.client("shop", orders) as shop, firms.client("carrier", orders) as carrier:
        jobs = carrier.subscribe(orders, group=group)
        shop.publish(orders, "before", id="1")
        jobs.receive(PATIENCE_S).ack()
        assert firms.readers("remove", orders, "carrier") == 0
        shop.publish(orders, "before", id="1")  # a repeat, although its ciphertext differs
        shop.publish(orders, "after", id="2")
        with pytest.raises(DecryptionError, match="removed"):
            jobs.receive(PATIENCE_S)
    with firms.client("owner", orders) as owner:
        job = owner.subscribe(orders, group=group).receive(PATIENCE_S)
        assert (job.text, job.attempt) == ("after", 1)
        job.ack()


def test_a_caller_that_is_no_reader_gets_an_encrypted_reply(firms, orders):
    with firms.client("carrier", orders) as carrier, carrier.respond(orders) as responder:

        def answer():
            request = responder.receive(PATIENCE_S)
            responder.reply(request, f"{request.text} of {request.attributes['who']}")
            responder.fail(responder.receive(PATIENCE_S), f"not for {NAME}")

        (thread := threading.Thread(target=answer)).start()
        with firms.client("shop", orders) as shop:
            reply = shop.request(orders, "price", PATIENCE_S, attributes={"who": NAME})
            with pytest.raises(RequestFailedError, match=f"not for {NAME}"):
                shop.request(orders, NAME, PATIENCE_S)
        thread.join()
    assert reply.text == f"price of {NAME}"


@pytest.mark.parametrize("pack", [0, 1, 2])
def test_a_proof_discloses_one_record_and_only_when_asked(
    firms, orders, tmp_path, capsys, monkeypatch, *, pack
):
    monkeypatch.setattr("luxrelay.client.wire.lanes.NEWEST_FORMAT", pack)  # what the relay offers
    with firms.client("shop", orders, pack=bool(pack)) as shop:
        shop.send(orders, f"{NAME} 1", attributes={"a": "b"}, key="o-1")
        shop.send(orders, f"{NAME} 2")
        MessageProof.decode(shop.publish(orders, NAME).proof(NAME.encode())).check()
    with firms.client("carrier", orders) as carrier:
        first, second = received(carrier.subscribe(orders), 2)
    assert (first.packed, first.key, first.attributes) == (bool(pack), "o-1", {"a": "b"})
    for disclose, text in ((False, "not disclosed"), (True, f"{NAME} 1")):
        (tmp_path / "proof").write_bytes(first.proof(disclose=disclose))
        assert main(["verify", str(tmp_path / "proof")]) == 0
        assert text in capsys.readouterr().out
    key = MessageProof.decode(first.proof(disclose=True)).data_key
    with pytest.raises(ProofError, match="does not open"):
        replace(MessageProof.decode(second.proof()), data_key=key).check()


def test_a_later_run_encrypts_what_was_left_for_the_present_key(firms, orders, tmp_path):
    state, left = tmp_path / "state", []
    with firms.client("shop", orders, state={orders: state}) as shop:
        submitter = shop._call(_submitter_of, shop, orders)

        async def lost(*_):
            left.append(state.read_bytes())
            raise ClientFileError("the process ends here")

        submitter.submit = lost
        with pytest.raises(PublishError):
            shop.publish(orders, "left over")
    state.write_bytes(left[0])
    assert firms.readers("add", orders, "insurer") == 0
    firms.client("shop", orders, state={orders: state}).close()
    with firms.client("insurer", orders) as insurer:
        assert [each.text for each in insurer.history(orders).messages] == ["left over"]


async def _submitter_of(client, topic):
    return client._lanes.lane(topic).courier.submitter


@pytest.mark.parametrize("mistake", ["no keys", "an owner who is no reader"])
def test_the_relay_refuses_a_version_that_would_lose_the_keys(firms, orders, mistake):
    change = (
        {"custom": b""}
        if mistake == "no keys"
        else {"owner": Identity(IdentityType.WALLET, bytes(20))}
    )
    policy, name = replace(firms.policy(orders), version=2, **change), topic_namespace(orders)
    document = SignedPolicy(
        network="test", namespace_id=name, policy=policy, activation_ms=now_ms()
    )
    with firms.relay.client() as client, pytest.raises(ClientRefusedError, match="keys"):
        client.publish_policy(name, [document.signed_by(firms.keys["owner"]).encode()])


def test_a_relay_that_lacks_the_first_version_is_said_to_take_clear_text(firms, orders, capsys):
    gateways = f"{firms.relay.url},127.0.0.1:{held_port()}"
    access = "--gateway", gateways, "--token-file", str(firms.folder / "token")
    files = str(firms.folder / "carrier.pub"), "--key", str(firms.folder / "owner.pem")
    assert main(["readers", "add", orders, *files, *access]) == 1
    assert "may still store clear text" in capsys.readouterr().err


def test_the_saved_policy_is_always_the_first(firms, orders, tmp_path):
    assert firms.readers("add", orders, "insurer", "--save", str(tmp_path / "policy")) == 0
    saved = SignedPolicy.decode(bytes.fromhex((tmp_path / "policy").read_text()[2:]))
    assert (saved.policy.version, firms.policy(orders).version) == (1, 2)


def test_the_commands_refuse_what_cannot_work(firms, orders, capsys):
    with firms.client("shop") as shop:
        shop.publish(f"{orders}/clear", "public")
    assert firms.publish_raw(orders, lambda _: b"of anybody").stored
    mistakes = {
        "refuse the stored records": lambda: firms.readers(
            "add", orders, "carrier", "--writer", "11" * 20
        ),
        "has messages in clear text": lambda: firms.readers("add", f"{orders}/clear", "carrier"),
        "is not encrypted": lambda: firms.readers("remove", f"{orders}/new", "carrier"),
        "another owner": lambda: firms.readers("add", orders, "insurer", key="carrier"),
        "a pattern has no readers": lambda: firms.readers("add", "/test/**", "carrier"),
        "is no reader": lambda: firms.readers("remove", orders, "insurer"),
        "owner cannot be removed": lambda: firms.readers("remove", orders, "owner"),
        "address is not enough": lambda: firms.run(
            "readers", "add", orders, "11" * 20, key="owner"
        ),
    }
    for words, command in mistakes.items():
        assert command() != 0
        assert words in capsys.readouterr().err


def test_listed_writers_and_the_owner_of_a_context(firms, orders, tmp_path, monkeypatch, capsys):
    assert firms.readers("add", orders, "carrier", "--writer", str(firms.folder / "shop.pub")) == 0
    assert not firms.publish_raw(orders, lambda _: b"junk").stored
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    named = "--token-file", str(firms.folder / "token"), "--owner", f"{orders}={firms.owner}"
    assert main(["context", "add", "here", firms.relay.url, *named]) == 0
    assert main(["pub", orders, NAME, "--key", str(firms.folder / "shop.pem")]) == 0
    with Client(key=firms.keys["carrier"]) as carrier:
        assert carrier.history(orders).messages[0].text == NAME
    capsys.readouterr()
    assert main(["topic", "describe", orders, "--json"]) == 0
    assert [x["owner"] for x in json.loads(capsys.readouterr().out)["readers"]] == [True, False]


def test_no_file_of_the_relay_has_a_text(firms, orders):
    with firms.client("shop", orders) as shop:
        shop.publish(orders, NAME, attributes={"who": NAME}, key="a visible record key")
    stored = b""
    for path in firms.folder.rglob("*"):
        with suppress(OSError):  # a folder, or a file that the store has just replaced
            stored += path.read_bytes()
    assert b"a visible record key" in stored
    assert b"Quixote" not in stored
