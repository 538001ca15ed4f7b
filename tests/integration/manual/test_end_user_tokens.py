"""The page on end users' tokens, typed against a relay with default limits."""

import re
import shlex
import subprocess
import time
from pathlib import Path

import pytest

from luxrelay import LaneSigner, RelayClient, SigningKey
from luxrelay.bus import topic_namespace
from luxrelay.cli.main import main
from luxrelay.client import Client, connect
from luxrelay.errors import ClientRefusedError

pytestmark = pytest.mark.slow
PAGE = (Path(__file__).resolve().parents[3] / "docs/how-to/end-user-tokens.md").read_text()
COMMANDS = [shlex.split(line) for line in re.findall(r"^    (\S.*)$", PAGE, re.MULTILINE)]
NEW, REVOKE, CHECK = (words[1:] for words in COMMANDS if words[0] == "luxrelay")
(GATEWAY,) = re.findall(r"```toml\n(.*?)```", PAGE, re.DOTALL)
BACKEND, APPLICATION = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)


def make_keys():
    for words in COMMANDS:
        if words[0] == "openssl":
            subprocess.run(words, check=True, timeout=60)


def test_check_names_the_open_paths_once_a_token_is_limited(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    def check(gateway, code=0):
        Path("relay.toml").write_text(f'[node]\ndata_dir = "data"\n{gateway}')
        assert main(CHECK) == code
        said = capsys.readouterr().err
        return said if code else re.findall(r"topic limits do not cover (\S+)", said)

    plain = '[gateway]\nlisten = "127.0.0.1:9643"\ngrpc_listen = "127.0.0.1:9645"\n'
    between_relays = ["sync.listen", "http.listen"]
    assert check(plain) == []
    assert "jwt_key_file" in check(GATEWAY, code=1)
    make_keys()
    assert check(GATEWAY) == between_relays
    assert main(NEW) == 0
    assert check(plain) == between_relays
    opened = f'{plain}anonymous = "loopback"\n[gossip]\nopen = true\n'
    assert check(opened) == ["gateway.listen", "gateway.grpc_listen", "gossip", *between_relays]
    assert main(REVOKE) == 0
    assert check(plain) == []


def test_the_backend_s_jwt_opens_its_topics_at_the_default_rates(new_node, tmp_path, monkeypatch):
    """`/v1/limits` shows them under the names that publishers pace themselves by."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    node = new_node("relay")
    monkeypatch.chdir(tmp_path)
    make_keys()
    settings = dict(re.findall(r'^(\w+) = "(.*)"$', GATEWAY, re.MULTILINE))
    node.sections["gateway"] = settings | {"listen": "127.0.0.1:0", "admin_listen": ""}
    node.sections["gateway"]["jwt_key_file"] = str(tmp_path / settings["jwt_key_file"])
    node.sections["gossip"]["carry"] = "open"
    node.sections["limits"] = {}
    address = node.start().gateway
    program = {}
    exec(BACKEND, program)  # noqa: S102  our own page

    exec(APPLICATION.replace("127.0.0.1:9643", address), program)  # noqa: S102
    relay = connect(address, lambda: program["token_for"]("alice"))
    with Client(relay) as bus, bus.subscribe("/inbox/1/alice/notes") as subscriber:
        assert next(iter(subscriber)).payload == b"hello"
    with pytest.raises(ClientRefusedError, match="does not allow this topic"):
        Client(relay).subscribe("/inbox/1/bob/notes").__enter__()
    Path("token").touch(0o600)
    Path("token").write_text(program["token_for"]("alice"))
    shown = ["--gateway", address, "--token-file", "token"]
    assert main(["pub", "/inbox/1/alice/mail", "hi", *shown]) == 0
    assert main(["sub", "/inbox/1/alice/mail", "--count", "1", *shown]) == 0

    signer = LaneSigner(SigningKey.generate(), topic_namespace("/chat/1/room"))
    with RelayClient(address, token=program["token_for"]("alice"), timeout_s=120) as client:
        limits = client.described("/v1/limits")
        assert limits["senderMessagesPerS"] == limits["untrustedSenderMessagesPerS"] > 0
        assert client.publish([signer.sign(b"x", time.time_ns() // 10**6)])[0].stored
