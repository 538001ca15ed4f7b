"""The folder ``firms`` of a fixture: the roster, retired erase keys and remembered peers of 0.5.0.

The relay ``member`` has seen a removal that its configured roster lacks, and has retired an erase
key. The relay ``joiner`` has met ``seed``, which its configuration no longer names.
"""

import json
import shutil
import signal
import time
from contextlib import ExitStack, chdir
from pathlib import Path

from release_processes import command, relay
from write_applications import ROOM

from luxrelay import client

CONFIGURED = "--config=relay.toml"


def wait_for(condition):
    deadline = time.monotonic() + 300
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.2)


def write_open_network(config):
    """Return the peer ids of the seed and the joiner, and the seed's address."""
    config = config.replace("[gossip]\n", "[gossip]\nopen = true\n")
    with ExitStack() as running:
        with chdir("seed"):
            Path("relay.toml").write_text(config)
            seed = running.enter_context(relay(signal.SIGTERM))
        with chdir("joiner"):
            bootstrap = f"[gossip]\nbootstrap = {json.dumps(seed['gossip'])}\n"
            Path("relay.toml").write_text(config.replace("[gossip]\n", bootstrap))
            with relay(signal.SIGTERM) as joiner:
                saved = Path("data/peers.json")
                wait_for(lambda: saved.exists() and json.loads(saved.read_text())["addresses"])
            Path("relay.toml").write_text(config)
    return seed["peer_id"], joiner["peer_id"], seed["gossip"][0].partition("/p2p/")[0]


def write_member(config, partners):
    """Return the relay's token."""

    def configure(key, more=""):
        command("keys", "new", key)
        signer = command("keys", "export-public", key).strip()
        listed = config.replace("[node]\n", f'[node]\nerase_keys = ["{signer}"]\n')
        Path("relay.toml").write_text(listed + more)
        return signer

    old = configure("old.key")
    token = command("node", "token", "new", CONFIGURED, "--scope=read", "--scope=publish", "app")
    erase = ("node", "erase", CONFIGURED, "--yes")
    with relay(signal.SIGTERM) as at, client.Client(at["gateway"], token.strip()) as sender:
        for text in ("kept", "a secret"):
            sender.publish(ROOM, text)
        secret = sender.history(ROOM).messages[1].header.content_id.hex()
    command("store", "export", "data", "--out", "backup.jsonl")
    with relay(signal.SIGTERM):
        command(*erase, "--key=old.key", "--message", secret)

    command("consortium", "init", "freight", "--share", ROOM)
    for port, (name, peer) in enumerate({"shipper": at["peer_id"], **partners}.items(), 1):
        command("consortium", "add", name, f"/ip4/127.0.0.1/tcp/{port}/p2p/{peer}")
    before = Path("freight.roster").read_bytes()
    command("consortium", "remove", "removed")
    shutil.copy("freight.roster", "configured")
    configure("new.key", f'[consortium]\nroster = "configured"\nshare = ["{ROOM}"]\n')
    with relay(signal.SIGTERM):
        command(*erase, "--key=new.key", "--retire", old)
        wait_for(Path("data/newest.roster").exists)
    Path("configured").write_bytes(before)
    return token.strip()


def write_firms(config):
    """Fill the working directory; return what the tests need to know of it."""
    for name in ("seed", "joiner", "member"):
        Path(name).mkdir()
    seed, joiner, address = write_open_network(config)
    with chdir("member"):
        token = write_member(config, {"carrier": seed, "removed": joiner})
    return {"tokens": {"app": token}, "seed": seed, "seedAddress": address}
