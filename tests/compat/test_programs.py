"""The examples and README programs of each release run unchanged.

A file that several releases share is run once.
"""

import base64
import json
import os
import re
import shutil
import subprocess
import sys
import time
import tomllib
import urllib.request
from contextlib import contextmanager
from pathlib import Path

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from released_programs import RELEASES

from luxrelay.bus import SigningKey, prove_key, topic_namespace
from luxrelay.client import Client, LaneSigner, Publisher, connect
from luxrelay.client.connection import Contexts
from luxrelay.errors import PublishError
from luxrelay.keyfile import create_key_file

pytestmark = pytest.mark.slow
TOPIC = "/chat/1/room"
DEADLINE_S = 600
LUXRELAY = (sys.executable, "-m", "luxrelay")
UNCHANGED = ("fleet.py",)
SPARK_JOBS = ("spark_fleet.py", "spark_window_counts.py")
"""Their own tests run each released version too."""
SERVERS = ("backend.py", "login_chat.py", "web_chat.py")
CLIENTS = ("publisher.py", "service.py", "ship_log.py", "worker.py")
RUN_APART = {"file_provider.py", *CLIENTS, *SERVERS, *SPARK_JOBS, *UNCHANGED}
"""Modules, servers and jobs, which need more than a relay."""
EXAMPLES = {
    (name, content): release
    for release, files in RELEASES.items()
    for name, content in files.items()
    if name.endswith((".py", ".mjs", ".go", ".sh")) and Path(name).name not in RUN_APART
}
EXPECTED = {
    "catch_a_liar.py": "withheld message 3",
    "chat.py": " has arrived",
    "custom_policy.py": "policy hash",
    "drive_the_router.py": "bob received a message",
    "encrypted_state.py": "alice: a very secret line\nthe disk keeps the secret\n",
    "lossy_channel.py": " has arrived",
    "node_with_channel.py": "in room, open requests: 0",
    "publish_and_follow.mjs": "stored\n",
    "publish_and_follow.py": "stored\n",
    "publish_and_read.go": "stored true\n",
    "publish_and_read.py": "1 hello\n2 is anybody here?\n3 good night\n",
    "publish_and_read.sh": '"stored":true',
    "sign_by_hand.py": "1 hello\n2 is anybody here?\n3 good night\n",
    "simulate.py": "d_lo = 6",
    "verify_proof.py": "holds: ",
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


def readme_block(release, language):
    """Return the first block of a README in a language; a later one needs a Spark session."""
    block, *_ = re.findall(
        f"```{language}\n(.*?)```", RELEASES[release]["README.md"].decode(), re.DOTALL
    )
    return block


@pytest.fixture(scope="module")
def relay(module_node):
    """A relay with the configuration of the first README, a gateway, and free ports."""
    config = tomllib.loads(readme_block("482efbd", "toml"))
    module_node.topics = [each["content_topic"] for each in config.pop("namespace")]
    for section, values in config.items():
        module_node.sections[section] |= values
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
    options = {".go": ["run"], ".mjs": ["--experimental-websocket"]}.get(path.suffix, [])
    return [tool, *options, path]


@pytest.mark.parametrize(
    "example",
    [pytest.param(key, id=f"{release}-{key[0]}") for key, release in EXAMPLES.items()],
)
def test_example(example, relay, new_node, tmp_path, monkeypatch):
    """It ends well and prints what it did."""
    monkeypatch.chdir(tmp_path)
    (name, content), (runtime, token) = example, relay
    path = Path(Path(name).name)
    path.write_bytes(content)
    arguments = [TOPIC] if "/http/" in name else []
    match path.name:
        case "publish_and_read.py" | "sign_by_hand.py":
            arguments = [runtime.sync, TOPIC]
        case "publish_and_read.sh":
            signer = LaneSigner(SigningKey.generate(), topic_namespace(TOPIC))
            Path("message").write_bytes(signer.sign(b"hello", time.time_ns() // 10**6).encode())
            arguments.append("message")
        case "node_with_channel.py":
            node = new_node("embedded")
            node.write_config()
            arguments = [node.config, "room", TOPIC, "alice"]
        case "verify_proof.py":
            proof = RELEASES[EXAMPLES[name, content]]["examples/proof.json"]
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
    for release, files in RELEASES.items():
        for name in files.keys() & {f"examples/{each}" for each in UNCHANGED}:
            assert (Path(__file__).parents[2] / name).read_bytes() == files[name], (release, name)


@contextmanager
def started(release, name, *arguments):
    """Run an example in the current folder, beside its release's others; yield its output."""
    for file, content in RELEASES[release].items():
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
@pytest.mark.parametrize("release", ["5c3ce7e3", "72fc6e31", "625272d3", "e0d429f9"])
def test_the_publisher_the_worker_and_the_service(release):
    with started(release, "worker.py") as worker:
        assert run(sys.executable, "publisher.py", "pears") == "stored pears\n"
        assert worker.readline() == "shipping pears\n"
    with started(release, "service.py"), Client() as client:
        assert client.request("/shop/1/prices", "pears", timeout_s=60).text == "1.50"


@pytest.mark.usefixtures("_dev")
@pytest.mark.parametrize("release", ["72fc6e31", "625272d3", "e0d429f9"])
def test_the_log_shipper(release):
    """Its second run publishes only the new line."""
    Path("ship_log.py").write_bytes(RELEASES[release]["examples/ship_log.py"])
    for text in ("one\ntwo\n", "one\ntwo\nthree\n"):
        Path("app.log").write_text(text)
        run(sys.executable, "ship_log.py", "app.log")

    with Client() as client:
        lines = [each.text for pack in client.history("/logs/1/app") for each in pack.records]
    assert lines == ["one", "two", "three"]


@pytest.mark.usefixtures("_dev")
def test_the_web_chat():
    """What is posted to the server is in the event stream that its page reads."""
    with web_server("f31dd203", "web_chat.py", connect().url, "0") as site:
        fetch(site, '{"name": "a", "text": "hi"}', {"Content-Type": "application/json"})
        (stream,) = re.findall(r'new URL\("(.+?)"', fetch(site))
    events = map(json.loads, fetch(f"{stream}&follow=false").splitlines())

    assert [base64.b64decode(each["blob"]) for each in events if "blob" in each] == [b"a: hi"]


@pytest.mark.parametrize(
    "backend",
    [("f31dd203", "login_chat.py", "key", "client.js"), ("5c3ce7e3", "backend.py", "key")],
    ids=lambda backend: backend[0],
)
def test_the_backend_of_the_login_chat(backend, tmp_path, monkeypatch):
    """It binds a proven key to its user, and names the key in that user's token."""
    monkeypatch.chdir(tmp_path)
    issuer = Ed25519PrivateKey.generate()
    Path("key").write_bytes(issuer.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    Path("client.js").touch()
    proof = prove_key(SigningKey.generate(), "alice at https://chat.example.org")

    with web_server(*backend, "127.0.0.1:9643", "0", "alice") as link:
        site, session = link.split("#user=alice&session=")
        token = fetch(f"{site}token", proof, {"Session": session})
        (sender,) = jwt.decode(token, issuer.public_key(), ["EdDSA"], audience="luxrelay")[
            "senders"
        ]

        assert fetch(f"{site}names/{sender}") == '"alice"'


def test_the_provider_of_e2253339(new_node, tmp_path):
    """A relay with it admits the writer whose name is in its file, and no other."""
    (tmp_path / "old_provider.py").write_bytes(RELEASES["e2253339"]["examples/file_provider.py"])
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
    relay = connect(node.start().gateway, token)

    with Publisher(TOPIC, alice, relay=relay) as named:
        assert named.publish("hello").stored
    with (
        pytest.raises(PublishError, match="1003"),
        Publisher(TOPIC, SigningKey.generate(), relay=relay) as unnamed,
    ):
        unnamed.publish("hello")


def test_readme_of_482efbd():
    """The program asserts its own result; the configuration is the fixture's."""
    run(sys.executable, "-c", readme_block("482efbd", "python"))


@pytest.mark.usefixtures("_dev")
@pytest.mark.parametrize(
    "release", ["ba98f2a9", "e2253339", "f31dd203", "5c3ce7e3", "72fc6e31", "625272d3", "e0d429f9"]
)
def test_readme_with_dev(release):
    """The program finds the relay of ``luxrelay dev``, and the sample proof still holds."""
    printed = run(sys.executable, "-c", readme_block(release, "python"))

    assert printed == "1 order 0\n2 order 1\n3 order 2\n"
    Path("proof.json").write_bytes(RELEASES[release]["examples/proof.json"])
    assert "two crates of apples" in run(*LUXRELAY, "verify", "proof.json")
