"""The examples and README programs of the last release run unchanged."""

import json
import os
import re
import shutil
import subprocess
import sys
import time
import urllib.request
from contextlib import contextmanager
from pathlib import Path

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from released_programs import RELEASED

from luxrelay.bus import SigningKey, prove_key, topic_namespace
from luxrelay.client import Client, LaneSigner
from luxrelay.client.connection import Contexts
from luxrelay.errors import PublishError
from luxrelay.keyfile import create_key_file

pytestmark = pytest.mark.slow
TOPIC = "/chat/1/room"
DEADLINE_S = 600
LUXRELAY = (sys.executable, "-m", "luxrelay")
UNCHANGED = ("fleet.py",)
LONG = ("catch_a_liar.py", "whole_network.py")
SPARK_JOBS = ("spark_fleet.py", "spark_window_counts.py")
"""Their own tests run the released version too."""
CLIENTS = ("publisher.py", "service.py", "ship_log.py", "worker.py")
RUN_APART = {"backend.py", "file_provider.py", *CLIENTS, *SPARK_JOBS, *UNCHANGED}
"""Modules, servers and jobs, which need more than a relay."""
EXAMPLES = [
    pytest.param(name, marks=[pytest.mark.long] if Path(name).name in LONG else [])
    for name in RELEASED
    if name.endswith((".py", ".mjs", ".go", ".sh")) and Path(name).name not in RUN_APART
]
EXPECTED = {
    "catch_a_liar.py": "withheld message 3",
    "custom_policy.py": "policy hash",
    "drive_the_router.py": "bob received a message",
    "encrypted_state.py": "alice: a very secret line\nthe disk keeps the secret\n",
    "lossy_channel.py": " has arrived",
    "node_with_channel.py": "in room, open requests: 0",
    "publish_and_follow.mjs": "stored\n",
    "publish_and_follow.py": "stored",
    "publish_and_read.go": "stored true\n",
    "publish_and_read.sh": '"stored":true',
    "sign_by_hand.py": "1 hello\n2 is anybody here?\n3 good night\n",
    "simulate.py": "d_lo = 6",
    "verify_period.py": "holds: 4 messages",
    "verify_proof.py": "holds: ",
    "whole_network.py": "incomplete: 0, unreadable: 0",
}


def run(*command, **variables):
    """Return what a command prints; it must succeed."""
    done = subprocess.run(
        command,
        env=os.environ | variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def relay(module_node):
    """A relay with a gateway, and a token for it."""
    module_node.topics = [TOPIC]
    module_node.sections["gateway"] = {"listen": "127.0.0.1:0"}
    module_node.write_config()
    new = ("node", "token", "new", "--config", module_node.config, "--scope", "read")
    token = run(*LUXRELAY, *new, "--scope", "publish", "--json", "examples")
    return module_node.start(), json.loads(token)["token"]


def interpreter(path):
    """Return the command that runs a file."""
    tool = {".py": sys.executable, ".mjs": "node", ".go": "go", ".sh": "sh"}[path.suffix]
    if not shutil.which(tool):
        pytest.skip(f"{tool} is not installed")
    options = ["run"] if tool == "go" else []
    return [tool, *options, path]


@pytest.mark.parametrize("name", EXAMPLES)
def test_example(name, relay, new_node, tmp_path, monkeypatch):
    """It ends well and prints what it did."""
    monkeypatch.chdir(tmp_path)
    runtime, token = relay
    path = Path(Path(name).name)
    path.write_bytes(RELEASED[name])
    arguments = [TOPIC] if "/http/" in name else []
    match path.name:
        case "sign_by_hand.py":
            arguments = [runtime.sync, TOPIC]
        case "publish_and_read.sh":
            signer = LaneSigner(SigningKey.generate(), topic_namespace(TOPIC))
            Path("message").write_bytes(signer.sign(b"hello", time.time_ns() // 10**6).encode())
            arguments.append("message")
        case "node_with_channel.py":
            node = new_node("embedded")
            node.write_config()
            arguments = [node.config, "room", TOPIC, "alice"]
        case "verify_period.py":
            Path("period.proof").write_bytes(RELEASED["examples/period.proof"])
            signers = re.findall(r"12D3KooW\w+", RELEASED["examples/period.proof"].decode())
            period = "/freight/1/charges", "2027-03-01", "2027-03-02"
            arguments = ["period.proof", *period, *set(signers)]
        case "verify_proof.py":
            proof = RELEASED["examples/proof.json"]
            Path("proof.json").write_bytes(proof)
            arguments = ["proof.json", json.loads(proof)["proof"]["root"]]

    printed = run(
        *interpreter(path),
        *arguments,
        GATEWAY=runtime.gateway,
        TOKEN=token,
        GOTOOLCHAIN="local",
        CGO_ENABLED="0",
    )

    assert EXPECTED[path.name] in printed


def test_the_other_examples_are_those_that_their_own_tests_run():
    """If one of them must change, run the release's copy here first."""
    for name in (f"examples/{each}" for each in UNCHANGED):
        assert (Path(__file__).parents[2] / name).read_bytes() == RELEASED[name], name


@contextmanager
def started(name, *arguments):
    """Run an example in the current folder, beside its release's others; yield its output."""
    for file, content in RELEASED.items():
        Path(Path(file).name).write_bytes(content)
    command = [sys.executable, name, *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process.stdout
        finally:
            process.kill()


@contextmanager
def web_server(*example):
    """Yield the address that an example prints."""
    with started(*example) as output:
        yield re.search(r"http://\S+", output.readline())[0]


@pytest.fixture
def _dev(tmp_path, monkeypatch, eventually):
    """The relay of ``luxrelay dev``, and an empty working directory."""
    monkeypatch.chdir(tmp_path)
    for name in ("XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_STATE_HOME"):
        monkeypatch.setenv(name, str(tmp_path))
    with subprocess.Popen([*LUXRELAY, "dev", "--port", "0"]) as dev:
        try:
            eventually(lambda: dev.poll() is not None or Contexts.read().current, DEADLINE_S)
            assert dev.poll() is None
            yield
        finally:
            dev.kill()


def fetch(url, body=None, headers=None):
    """Return the text of a successful answer."""
    request = urllib.request.Request(url, body and body.encode(), headers or {})  # noqa: S310
    with urllib.request.urlopen(request, timeout=DEADLINE_S) as response:  # noqa: S310  loopback
        return response.read().decode()


@pytest.mark.usefixtures("_dev")
def test_the_publisher_the_worker_and_the_service():
    with started("worker.py") as worker:
        assert run(sys.executable, "publisher.py", "pears") == "stored pears\n"
        assert worker.readline() == "shipping pears\n"
    with started("service.py"), Client() as client:
        assert client.request("/shop/1/prices", "pears", timeout_s=60).text == "1.50"


@pytest.mark.usefixtures("_dev")
def test_the_log_shipper():
    """Its second run publishes only the new line."""
    Path("ship_log.py").write_bytes(RELEASED["examples/ship_log.py"])
    for text in ("one\ntwo\n", "one\ntwo\nthree\n"):
        Path("app.log").write_text(text)
        run(sys.executable, "ship_log.py", "app.log")

    with Client() as client:
        lines = [each.text for pack in client.history("/logs/1/app") for each in pack.records]
    assert lines == ["one", "two", "three"]


def test_the_backend_of_the_login_chat(tmp_path, monkeypatch):
    """It binds a proven key to its user, and names the key in that user's token."""
    monkeypatch.chdir(tmp_path)
    issuer = Ed25519PrivateKey.generate()
    Path("key").write_bytes(issuer.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    Path("client.js").touch()
    proof = prove_key(SigningKey.generate(), "alice at https://chat.example.org")

    with web_server("backend.py", "key", "127.0.0.1:9643", "0", "alice") as link:
        site, session = link.split("#user=alice&session=")
        token = fetch(f"{site}token", proof, {"Session": session})
        (sender,) = jwt.decode(
            token, jwt.Key.load(issuer.public_key(), "EdDSA"), audience="luxrelay"
        )["senders"]

        assert fetch(f"{site}names/{sender}") == '"alice"'


def test_the_provider(new_node, tmp_path):
    """A relay with it admits the writer whose name is in its file, and no other."""
    (tmp_path / "old_provider.py").write_bytes(RELEASED["examples/file_provider.py"])
    node, alice, bob = new_node("named"), SigningKey.generate(), SigningKey.generate()
    facts = tmp_path / "facts.toml"
    facts.write_text(f'[[name]]\nkey = "{alice.public_field.hex()}"\ntype = "ens"\nname = "a.eth"')
    create_key_file(tmp_path / "owner.pem", bob)
    policy = {
        "owner": {"type": "raw_key", "value": bob.public_field.hex()},
        "writers": {"mode": "allowlist", "list": [{"type": "ens", "value": "a.eth"}]},
    }
    node.policy = run(
        *(*LUXRELAY, "policy", "sign", json.dumps(policy)),
        *("--key", tmp_path / "owner.pem", "--network", "test", "--topic", TOPIC),
    ).strip()
    node.variables["PYTHONPATH"] = str(tmp_path)
    node.sections["gateway"] = {"listen": "127.0.0.1:0"}
    node.sections["provider"] = {
        "entry_point": "old_provider:FileProvider",
        "options": [f"file={facts}"],
    }
    node.write_config()
    new = ("node", "token", "new", "--config", node.config, "--scope=read", "--scope=publish", "t")
    token = run(*LUXRELAY, *new).strip()
    gateway = node.start().gateway

    with Client(gateway, token, key=alice) as named:
        assert named.publish(TOPIC, "hello").stored
    with pytest.raises(PublishError, match="1003"), Client(gateway, token) as unnamed:
        unnamed.publish(TOPIC, "hello")


@pytest.mark.usefixtures("_dev")
def test_readme_with_dev():
    """The program finds the relay of ``luxrelay dev``, and the sample proof still holds."""
    program, *_ = re.findall("```python\n(.*?)```", RELEASED["README.md"].decode(), re.DOTALL)
    printed = run(sys.executable, "-c", program)

    assert printed == "1 order 0\n2 order 1\n3 order 2\n"
    Path("proof.json").write_bytes(RELEASED["examples/proof.json"])
    assert "two crates of apples" in run(*LUXRELAY, "verify", "proof.json")
