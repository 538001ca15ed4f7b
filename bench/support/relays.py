"""A relay as a process, for the benchmarks that need real ones."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import RuntimeInfo, read_runtime

TOPIC = "/bench/1/node"
TTL_MS = 30 * 86_400_000
SHORT_TTL_MS = 60_000
START_S = 600.0


class RelayProcess:
    """The relay of a folder with a ``relay.toml``; ``source`` has another tree's package."""

    def __init__(self, folder: Path, source: Path | None = None) -> None:
        self.folder = folder
        self.variables = os.environ | ({} if source is None else {"PYTHONPATH": str(source)})
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> tuple[RuntimeInfo, float]:
        """Return where it listens and the seconds until it was ready."""
        began = time.perf_counter()
        self.launch()
        return self.wait_started(), time.perf_counter() - began

    def launch(self) -> None:
        """Start the process."""
        with (self.folder / "log").open("ab") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "luxrelay", "node", "run", "--config",
                 str(self.folder / "relay.toml")],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=self.variables,
            )  # fmt: skip

    def wait_started(self) -> RuntimeInfo:
        """Return where it listens, once it does."""
        began = time.perf_counter()
        while time.perf_counter() - began < START_S:
            runtime = read_runtime(self.folder / "data")
            if runtime is not None and runtime.pid == self.process.pid:
                return runtime
            if self.process.poll() is not None:
                break
            time.sleep(0.01)
        sys.exit((self.folder / "log").read_text()[-2000:])

    def stop(self) -> None:
        """End it."""
        if self.process is not None:
            self.process.send_signal(signal.SIGTERM)
            self.process.wait(60)
            self.process = None


class Relay(RelayProcess):
    """One relay whose limits are lifted."""

    def __init__(
        self, folder: Path, peers: Sequence[str] = (), topics: Sequence[str] = (TOPIC,)
    ) -> None:
        """Write its configuration."""
        super().__init__(folder)
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "relay.toml").write_text(
            f'[node]\ndata_dir = "data"\nnetwork = "bench"\n'
            f'[gossip]\nlisten = ["/ip4/127.0.0.1/tcp/0"]\npeers = {json.dumps(list(peers))}\n'
            # Without the exemption, five peers at one address all get a score below zero.
            "exempt_loopback = true\nexchange = false\nopen = true\n"
            f"heartbeat_ms = 200\n[store]\nttl_ms = {TTL_MS}\nmax_storage_bytes = {2**36}\n"
            '[sync]\nlisten = "127.0.0.1:0"\nallow_publish = true\n[http]\nlisten = "127.0.0.1:0"\n'
            "[limits]\nsender_messages_per_s = 1000000\nnamespace_messages_per_s = 1000000\n"
            "peer_messages_per_s = 1000000\nnode_messages_per_s = 1000000\n"
            '[gateway]\nlisten = "127.0.0.1:0"\nadmin_listen = ""\nrequests_per_s = 1000000\n'
            f"publish_bytes_per_s = {2**40}\nconnections_per_address_max = 512\n"
            "accepts_per_s = 10000\n"
            + "".join(f'[[namespace]]\ncontent_topic = "{topic}"\n' for topic in topics)
        )


def configure(
    relay: Relay, host: str, own: RuntimeInfo | None, peers: Sequence[RuntimeInfo]
) -> None:
    """Write a relay's configuration, with the ports of its first start once they are known."""
    gossip = own.gossip[0].partition("/p2p/")[0] if own else f"/ip4/{host}/tcp/0"
    sync, http, gateway = (own.sync, own.http, own.gateway) if own else [f"{host}:0"] * 3
    (relay.folder / "relay.toml").write_text(
        f'[node]\ndata_dir = "data"\nnetwork = "soak"\n'
        f'[gossip]\nlisten = ["{gossip}"]\npeers = {json.dumps([p.gossip[0] for p in peers])}\n'
        f"[store]\nttl_ms = {SHORT_TTL_MS}\n"
        f'[sync]\nlisten = "{sync}"\npeers = {json.dumps([p.sync for p in peers])}\n'
        f'allow_handoff = true\n[http]\nlisten = "{http}"\n'
        "[limits]\nsender_messages_per_s = 10000\nnamespace_messages_per_s = 10000\n"
        "peer_messages_per_s = 10000\nnode_messages_per_s = 10000\n"
        f'[gateway]\nlisten = "{gateway}"\nadmin_listen = ""\nrequests_per_s = 10000\n'
        f'[[namespace]]\ncontent_topic = "{TOPIC}"\n'
    )


@contextmanager
def default_relay(
    folder: Path, topics: Sequence[str], *peers: RuntimeInfo, more: str = ""
) -> Iterator[tuple[RuntimeInfo, str]]:
    """Run a relay with the open network's defaults; yield where it listens, and a token.

    Args:
        folder: Its folder.
        topics: What it carries.
        peers: The relays that it names for gossip and catch-up.
        more: Further keys, written as ``section.name = value``.

    """
    relay = Relay(folder)
    lines = [
        'node.data_dir = "data"',
        'gossip.listen = ["/ip4/127.0.0.1/tcp/0"]',
        *(f'{section}.listen = "127.0.0.1:0"' for section in ("sync", "http", "gateway")),
        'gateway.admin_listen = ""',
        "gossip.open = true",
        f"gossip.peers = {json.dumps([peer.gossip[0] for peer in peers])}",
        f"sync.peers = {json.dumps([peer.sync for peer in peers])}",
        more,
        *(f'[[namespace]]\ncontent_topic = "{topic}"' for topic in topics),
    ]
    (folder / "relay.toml").write_text("\n".join(lines) + "\n")
    try:
        runtime, _ = relay.start()
        now_ms = time.time_ns() // 1_000_000
        yield runtime, TokenFile(folder / "data", 9).new("bench", ("read", "publish"), now_ms)[0]
    finally:
        relay.stop()
