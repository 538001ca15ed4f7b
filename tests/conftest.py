"""What all tests share: hypothesis profiles, workload and vectors beside the checkout."""

import gc
import gzip
import json
import logging
import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from forked import ForkedCommand, may_fork, run_command  # in tests/support
from hypothesis import HealthCheck, settings
from nacl import bindings

import luxrelay.node.net  # noqa: F401  libp2p loads only after this
from luxrelay.node.folder import RuntimeInfo, read_runtime

# Fixed examples by default, so that no run fails by chance; the nightly run draws new ones.
_ANY_SPEED = {"deadline": None, "suppress_health_check": [HealthCheck.too_slow]}
settings.register_profile("quick", max_examples=50, derandomize=True, database=None, **_ANY_SPEED)
for _name, _examples in (("random", 300), ("long", 5000)):
    settings.register_profile(
        _name, max_examples=_examples, derandomize=False, print_blob=True, **_ANY_SPEED
    )
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "quick"))

SHARED = Path(__file__).resolve().parents[2] / "shared"
"""Data beside the checkout, where there is any; a clone works without."""


def pytest_configure() -> None:
    """Commands under test hear Ctrl-C."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        # A shell starts what runs in its background so, and the commands under test inherit it.
        signal.signal(signal.SIGINT, signal.default_int_handler)


def _seed_keys(name: str) -> None:
    """Make `SigningKey.generate` repeat itself, since a key decides which rival keeps a slot."""
    if settings().derandomize:  # the nightly run draws new keys with its new examples
        rng, pid = random.Random(name), os.getpid()
        bindings.randombytes = lambda n: rng.randbytes(n) if os.getpid() == pid else os.urandom(n)


def pytest_collectstart(collector: pytest.Collector) -> None:
    """The keys of a module are the same in every run."""
    _seed_keys(collector.nodeid)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """So are those of a test, whatever ran before it."""
    _seed_keys(item.nodeid)


def pytest_collection_finish() -> None:
    """Modules and tests live to the end: each full collection would walk them in vain."""
    gc.freeze()


@pytest.fixture(scope="session", autouse=True)
def _no_state_of_the_user(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Clients and commands under test keep their state in folders of the test run."""
    os.environ["XDG_STATE_HOME"] = str(tmp_path_factory.mktemp("state-home"))
    os.environ["XDG_DATA_HOME"] = str(tmp_path_factory.mktemp("data-home"))
    os.environ["XDG_CONFIG_HOME"] = str(tmp_path_factory.mktemp("config-home"))


@pytest.fixture(autouse=True)
def _logging_as_before() -> Iterator[None]:
    """`start_logging` sets our logger's level and cuts it off from the root and caplog."""
    logger = logging.getLogger("luxrelay")
    propagate, level = logger.propagate, logger.level
    yield
    logger.propagate = propagate
    logger.setLevel(level)


@pytest.fixture
def caplog(caplog, monkeypatch):
    """A blocking client logs through a second thread, with which an assertion would race."""

    def log_now(_, record):
        logging.getLogger(record.name).callHandlers(record)

    monkeypatch.setattr("luxrelay.client.blocking.loop_thread.LoopThread.log_later", log_now)
    return caplog


@pytest.fixture
def wycheproof() -> Callable[[str], list[dict[str, Any]]]:
    """A reader of Wycheproof suites by file name, where they lie beside the checkout."""

    def groups(name: str) -> list[dict[str, Any]]:
        path = SHARED / "vectors" / "wycheproof" / f"{name}.json.gz"
        if not path.exists():
            pytest.skip("the Wycheproof suite does not lie beside this checkout")
        found: list[dict[str, Any]] = json.loads(gzip.decompress(path.read_bytes()))["testGroups"]
        return found

    return groups


@pytest.fixture
def verified_batches(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The size of each batch of Ed25519 signatures that this process verifies from now on."""
    from luxrelay.bus.crypto import ed25519

    sizes: list[int] = []
    verify = ed25519.verify_batch
    monkeypatch.setattr(
        ed25519, "verify_batch", lambda batch: sizes.append(len(batch)) or verify(batch)
    )
    return sizes


UNLIMITED = {f"{layer}_messages_per_s": 0 for layer in ("peer", "node", "namespace", "sender")}
"""Limits of a node whose test is not about limits: it sends faster than people do."""


class NodeProcess:
    """A relay as users run it: the command, a configuration file, a data folder."""

    is_open = False
    """Whether relays are on the open network unless a test says otherwise; see `open_relays`."""

    def __init__(self, folder: Path) -> None:
        """Describe a node in ``folder`` whose ports the system chooses."""
        self.folder = folder
        self.config = folder / "relay.toml"
        self.sections: dict[str, dict[str, object]] = {
            "node": {"name": folder.name, "network": "test", "data_dir": "data"},
            "gossip": {"listen": ["/ip4/127.0.0.1/tcp/0"], "heartbeat_ms": 200},
            "store": {"ttl_ms": 3_600_000},
            "sync": {"listen": "127.0.0.1:0", "interval_ms": 300, "allow_publish": True},
            "http": {"listen": "127.0.0.1:0"},
            "limits": dict(UNLIMITED),
        }
        self.topics = ["/chat/1/room"]
        self.patterns: list[str] = []
        self.tables = ""
        """Further tables, as TOML."""
        self.policy = ""
        """What `policy sign` printed; the topics have it when it is not empty."""
        self.policies: dict[str, str] = {}
        """The same for single topics."""
        self.source: Path | None = None
        """Folder of another package to run than the installed one, such as an older commit's."""
        self.variables: dict[str, str] = {}
        """What its environment has beside this one's."""
        self.forks = True
        """False for a test of how a process ends: it is started, whatever its environment."""
        self.process: subprocess.Popen[bytes] | ForkedCommand | None = None

    def _environ(self) -> dict[str, str]:
        if self.source is None:
            return os.environ | self.variables
        behind = os.environ.get("PYTHONPATH")
        path = f"{self.source}{os.pathsep}{behind}" if behind else str(self.source)
        return os.environ | self.variables | {"PYTHONPATH": path}

    def write_config(self) -> None:
        """Write the configuration as it stands in ``sections`` and ``topics``."""
        self.folder.mkdir(parents=True, exist_ok=True)
        lines = []
        sections = dict(self.sections)
        if self.source is None:  # tests look at the pages all the time, from one address
            sections["http"] = {"stranger_ms_per_s": 2_000} | sections["http"]
            # Tests publish while a peer is away; one about a cluster's receipts sets 0.
            if sections["gossip"].get("peers"):
                sections["node"] = {"default_replicas": 1} | sections["node"]
            if self.is_open:
                sections["gossip"] = {"open": True} | sections["gossip"]
        if sections.get("gateway", {}).get("listen"):  # the default admin port is a fixed one
            usual = {"admin_listen": "127.0.0.1:0", "anonymous": "loopback"}
            sections["gateway"] = usual | sections["gateway"]
        # Tests make a relay lose messages by a small limit; one about refusals says so.
        sections["store"] = {"when_full": "evict"} | sections.get("store", {})
        for section, values in sections.items():
            lines.append(f"[{section}]")
            lines += [f"{name} = {json.dumps(value)}" for name, value in values.items()]
        for pattern in self.patterns:
            lines += ["[[namespace]]", f"pattern = {json.dumps(pattern)}"]
        for topic in self.topics:
            lines += ["[[namespace]]", f"content_topic = {json.dumps(topic)}"]
            if topic in self.policies:
                name = f"{self.topics.index(topic)}.policy"
                (self.folder / name).write_text(self.policies[topic] + "\n")
                lines.append(f'policy_file = "{name}"')
            elif self.policy:
                (self.folder / "signed.policy").write_text(self.policy + "\n")
                lines.append('policy_file = "signed.policy"')
        self.config.write_text("\n".join(lines) + "\n" + self.tables)

    def start(self) -> RuntimeInfo:
        """Start the node and return where it listens once it is ready."""
        self.write_config()
        process = self.process = self._begun()

        def ready() -> RuntimeInfo | None:
            assert process.poll() is None, (self.folder / "log").read_text()
            runtime = read_runtime(self.folder / "data")
            return runtime if runtime is not None and runtime.pid == process.pid else None

        return eventually(ready, 120.0)  # a loaded machine compiles for long

    def _begun(self) -> subprocess.Popen[bytes] | ForkedCommand:
        arguments = ["node", "run", "--config", str(self.config)]
        environment = self._environ()
        if self.forks and may_fork(environment):
            return ForkedCommand(arguments, self.folder / "log", environment)
        with (self.folder / "log").open("ab") as log:
            return subprocess.Popen(
                [sys.executable, "-m", "luxrelay", *arguments],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment,
            )

    def run_to_end(self) -> tuple[int, str]:
        """Start a node that should fail; return its exit code and what it said."""
        if self.forks and may_fork(self._environ()):
            done = run_command("node", "run", "--config", self.config, variables=self.variables)
            return done.returncode, done.stderr
        done = subprocess.run(
            [sys.executable, "-m", "luxrelay", "node", "run", "--config", str(self.config)],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
            env=self._environ(),
        )
        return done.returncode, done.stderr

    def stop(self, number: int = signal.SIGTERM) -> int:
        """Send a signal and return the exit code."""
        assert self.process is not None
        process, self.process = self.process, None
        process.send_signal(number)
        return process.wait(30)

    def kill(self) -> None:
        """End it without asking, if it still runs."""
        if self.process is not None and self.process.poll() is None:
            self.process.kill()
            self.process.wait()


def eventually[Found](
    look: Callable[[], Found | None], seconds: float = 180.0, *, every_s: float = 0.02
) -> Found:
    """Return the first true value of ``look``; fail when none comes in time."""
    began = time.monotonic()
    while True:
        found = look()
        if found:
            return found
        waited = time.monotonic() - began
        assert waited < seconds, f"not within {seconds} s"
        # Most looks are requests, which take the cores from what is awaited.
        time.sleep(max(every_s, min(waited / 10, 5 * every_s)))


@pytest.fixture(name="eventually", scope="session")
def eventually_fixture() -> Callable[..., object]:
    """The bounded poll for what another process does."""
    return eventually


@pytest.fixture
def new_node(
    tmp_path: Path, request: pytest.FixtureRequest
) -> Iterator[Callable[[str], NodeProcess]]:
    """A maker of node processes, all ended with the test."""
    nodes: list[NodeProcess] = []

    def make(name: str) -> NodeProcess:
        node = NodeProcess(tmp_path / name)
        node.forks = request.node.get_closest_marker("unforked") is None
        nodes.append(node)
        return node

    yield make
    for node in nodes:
        node.kill()


@pytest.fixture(scope="module")
def open_relays() -> Iterator[None]:
    """For a file whose relays are joined by peers that they do not list."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(NodeProcess, "is_open", True)
        yield


@pytest.fixture(scope="module")
def module_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    """One node process for the tests of a file; not started yet."""
    node = NodeProcess(tmp_path_factory.mktemp("node"))
    yield node
    node.kill()


_OF_MAKE_TEST = ("tests/compat/", "tests/source_model/", "tests/unit/")
_SLOW = (
    "tests/compat/stored/",
    "tests/source_model/",
    "tests/unit/archive/",
    "/test_model.py",
    "tests/unit/node/core/commit/test_order.py",
    "tests/unit/node/core/seals/",
)
"""Slow as a whole: each test opens a release's data, writes Delta tables or draws histories."""


def pytest_itemcollected(item):
    if any(each in item.nodeid for each in _SLOW) and item.nodeid.startswith(_OF_MAKE_TEST):
        item.add_marker(pytest.mark.slow)
