"""A relay without peers does not vouch for a time in which its lost store may have had messages."""

import shutil
import time

import pytest

from luxrelay import Client
from luxrelay.bus import SigningKey
from luxrelay.keyfile import create_key_file
from luxrelay.node.core.access.tokens import TokenFile

pytestmark = pytest.mark.slow


def test_the_first_minute_is_unknown_after_a_wipe_and_not_at_the_first_start(new_node):
    node = new_node("lone")
    (keys := node.folder / "keys").mkdir(0o700, parents=True)
    create_key_file(keys / "identity.pem", SigningKey.generate())
    token, _ = TokenFile(keys, 1).new("app", ["read"], 0)
    node.sections["node"]["keys_dir"] = "keys"
    node.sections["gateway"] = {"listen": "127.0.0.1:0"}

    def states(*delays_ms):
        with Client(node.start().gateway, token) as client:
            starts = [time.time_ns() // 1_000_000 + each for each in delays_ms]
            answers = [client.resolved(node.topics[0], x, x + 1, timeout_s=0) for x in starts]
        assert node.stop() == 0
        return [each.state for each in answers]

    assert states(0) == ["open"]
    shutil.rmtree(node.folder / "data")
    assert states(0, 61_000) == ["unknown", "open"]
    assert states(0) == ["unknown"]
