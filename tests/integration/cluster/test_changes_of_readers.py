"""The readers of an encrypted topic change while its cluster is busy, or divided."""

import json
import threading
from contextlib import closing
from pathlib import Path

import pytest
from clusters import Cluster  # in tests/support

from luxrelay import Client
from luxrelay.bus import SigningKey, sender_address, topic_namespace
from luxrelay.cli.main import main
from luxrelay.client import connect
from luxrelay.errors import DecryptionError
from luxrelay.keyfile import create_key_file

pytestmark = pytest.mark.long
TOPIC = "/trade/1/orders"
PATIENCE_S = 180


class Trade:
    """Two relays from the generated files, and a topic that the carrier may read."""

    def __init__(self, capsys):
        assert main(["cluster", "init", "--relays", "2", "--topic", "/a/1/b", "--json"]) == 0
        said = json.loads(capsys.readouterr().out)
        self.cluster = Cluster(Path("cluster").resolve())
        self.urls = [self.cluster.moved(each["gateway"]) for each in said["relays"]]
        self.token_file = said["tokenFile"]
        self.keys = {name: SigningKey.generate() for name in ("owner", "carrier", "insurer")}
        create_key_file(Path("owner.pem"), self.keys["owner"])

    def readers(self, action, name, urls=None):
        access = "--gateway", ",".join(urls or self.urls), "--token-file", self.token_file
        words = action, TOPIC, self.keys[name].public_field.hex(), "--key", "owner.pem"
        return main(["readers", *words, "--wait-s", str(PATIENCE_S), *access])

    def connection(self, urls=None):
        return connect(urls or self.urls, Path(self.token_file).read_text().strip())

    def client(self, name=None, urls=None, **options):
        owners = {TOPIC: sender_address(self.keys["owner"].public_field)}
        return Client(self.connection(urls), key=self.keys.get(name), owners=owners, **options)


@pytest.fixture
def trade(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    made = Trade(capsys)
    with closing(made.cluster):
        made.cluster.start(1, 2)
        assert made.readers("add", "carrier") == 0
        yield made


def received(subscriber, count):
    return {subscriber.receive(PATIENCE_S).text for _ in range(count)}


def test_a_busy_sender_loses_and_repeats_nothing(trade):
    sent, stop = [], threading.Event()

    def send(shop):
        while not stop.wait(0.01):
            for _ in range(20):
                shop.send(TOPIC, text := str(len(sent)), key="o-1")
                sent.append(text)

    with trade.client() as shop:
        shop.publish(TOPIC, "first")
        (thread := threading.Thread(target=send, args=[shop])).start()
        try:
            for action, name in (("add", "insurer"), ("remove", "insurer"), ("remove", "carrier")):
                assert trade.readers(action, name) == 0
                shop.publish(TOPIC, "changed", timeout_s=PATIENCE_S)
        finally:
            stop.set()
            thread.join()
        shop.publish(TOPIC, "last")
    with trade.client("owner") as owner:
        reader = owner.subscribe(TOPIC)
        texts = list(iter(lambda: reader.receive(PATIENCE_S).text, "last"))
    assert [each for each in texts if each.isdigit()] == sent


def test_a_removal_that_lost_to_another_command_is_repaired_by_the_next(trade, eventually):
    first, second = ([url] for url in trade.urls)
    trade.cluster.stop(2)
    assert trade.readers("remove", "carrier") == 1  # it names the relay that is away
    with trade.client(urls=first, replicas=1) as shop:
        shop.publish(TOPIC, "at the first")
    trade.cluster.stop(1)
    trade.cluster.start(2)
    assert trade.readers("add", "insurer", second) == 0
    with trade.client(urls=second, replicas=1) as shop:
        shop.publish(TOPIC, "at the second")
    trade.cluster.start(1)
    for urls in (first, second):
        with trade.connection(urls).client() as relay:
            eventually(lambda: relay.policy(topic_namespace(TOPIC))["rivals"])
    with trade.client("owner") as owner, pytest.raises(DecryptionError) as caught:
        received(owner.subscribe(TOPIC), 2)
    assert caught.value.reason == "unknown_key"

    assert trade.readers("add", "insurer") == 0
    with trade.client("owner") as owner:
        texts = received(owner.subscribe(TOPIC), 2)
    assert texts == {"at the first", "at the second"}
    with trade.client("carrier") as carrier, pytest.raises(DecryptionError, match="removed"):
        carrier.subscribe(TOPIC).receive(PATIENCE_S)
