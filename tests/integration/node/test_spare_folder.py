"""A firm's only relay keeps its roster and its erasure orders when it loses its data folder."""

import shutil
from contextlib import chdir
from pathlib import Path

import pytest
from forked import run_command

from luxrelay.bus import SigningKey
from luxrelay.keyfile import create_key_file
from luxrelay.node.folder import peer_id_of

pytestmark = pytest.mark.slow
ROOM = "/chat/1/room"


def said(*words):
    done = run_command(*words)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def test_the_spare_folder_outlasts_the_data_folder(new_node, eventually):
    node = new_node("shipper")
    identity, erase_key, gone = (SigningKey.generate() for _ in range(3))
    (node.folder / "keys").mkdir(0o700, parents=True)
    with chdir(node.folder):
        create_key_file(Path("keys/identity.pem"), identity)
        create_key_file(Path("erase.key"), erase_key)
        said("consortium", "init", "freight", "--share", ROOM)
        for port, (name, key) in enumerate({"shipper": identity, "gone": gone}.items(), 1):
            said("consortium", "add", name, f"/ip4/127.0.0.1/tcp/{port}/p2p/{peer_id_of(key)}")
        older = Path("freight.roster").read_bytes()
        said("consortium", "remove", "gone")
        newest = Path("freight.roster").read_bytes()
        node.sections["node"] |= {"keys_dir": "keys", "spare_dir": "spare"}
        node.sections["node"]["erase_keys"] = [erase_key.public_field.hex()]
        node.sections["consortium"] = {"roster": "freight.roster", "share": [ROOM]}
        node.write_config()
        check = "node", "check", "--config", node.config
        assert "spare cannot be written" in said(*check)
        Path("spare").mkdir()
        assert "cannot be written" not in said(*check)

        node.start()
        sender = gone.public_field.hex()
        erase = "node", "erase", "--config", node.config, "--yes"
        said(*erase, "--sender", sender, "--allow-unmatched")
        orders = Path("data/erasures.jsonl").read_bytes()
        eventually(Path("spare/newest.roster").exists)
        node.stop()
        shutil.rmtree("data")
        Path("freight.roster").write_bytes(older)
        node.start()

        restored = {Path("data/newest.roster"): newest, Path("data/erasures.jsonl"): orders}
        eventually(lambda: {x: x.read_bytes() for x in restored if x.exists()} == restored)
        assert not {each.name for each in Path("keys").iterdir()} & {x.name for x in restored}
