"""A shipper and a carrier with one relay each, as the tutorial sets them up."""

import time
from contextlib import chdir
from itertools import islice

import tomlkit
from clusters import Cluster

from luxrelay import Client, connect
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.cli.main import main
from luxrelay.client import LaneSigner
from luxrelay.node.folder import read_runtime

FIRMS = "shipper", "carrier"


def now_ms():
    return time.time_ns() // 10**6


class TwoFirms:
    UNKNOWN_S = 35
    """A new relay cannot vouch for messages that are dated up to 30 s after its start."""

    def __init__(self, folder, topic, capsys):
        self.folder, self.topic, self.clusters, self.signers = folder, topic, {}, {}
        with chdir(folder):
            assert not main(["consortium", "init", "freight", f"--share={topic}"])
            for firm in FIRMS:
                capsys.readouterr()
                init = "--relays=1", "--roster=freight.roster", f"--share={topic}", f"--out={firm}"
                assert not main(["cluster", "init", *init])
                (address,) = {x for x in capsys.readouterr().out.split() if "/p2p/" in x}
                self.clusters[firm] = cluster = Cluster(folder / firm)
                assert not main(["consortium", "add", firm, cluster.moved(address)])
                config = tomlkit.parse((path := folder / firm / "relay-1/relay.toml").read_text())
                config["gateway"]["grpc_listen"] = "127.0.0.1:0"
                config["store"]["expire_interval_ms"] = 1_000
                path.write_text(tomlkit.dumps(config))

    def start(self, variables=None):
        for cluster in self.clusters.values():
            cluster.start(1, variables=variables)

    def at(self, firm):
        return read_runtime(self.folder / firm / "relay-1/data")

    def token_file(self, firm):
        return self.folder / firm / "app.token"

    def _connect(self, firm):
        return connect(self.at(firm).gateway, self.token_file(firm).read_text().strip())

    def await_closed(self, since_ms, until_ms):
        """Wait until both firms have all of a period."""
        for firm in FIRMS:
            with Client(self._connect(firm)) as client:
                assert client.resolved(self.topic, since_ms, until_ms, timeout_s=300).complete

    def publish(self, firm, messages):
        """Publish pairs of a sender's name and a text; each sender has a key of its own."""
        messages = iter(messages)
        with self._connect(firm).client() as client:
            while batch := [self._signed(*each) for each in islice(messages, 200)]:
                assert all(each.stored for each in client.publish(batch))

    def _signed(self, sender, text):
        if sender not in self.signers:
            key = SigningKey.generate()
            self.signers[sender] = key, LaneSigner(key, topic_namespace(self.topic))
        return self.signers[sender][1].sign(text.encode(), now_ms())

    def close(self):
        for cluster in self.clusters.values():
            cluster.close()
