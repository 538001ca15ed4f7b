"""node init and node check: a file that works, and all that is wrong with one that does not."""

import json
from pathlib import Path
from unittest.mock import Mock

import pytest

from luxrelay.cli.main import main
from luxrelay.errors import StoreError
from luxrelay.node.config.loading import load_config
from luxrelay.node.deployment import can_stop
from luxrelay.node.folder import IDENTITY_FILE


def test_init_writes_a_file_that_checks(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The two commands of the first minute."""
    path = tmp_path / "relay.toml"
    arguments = ["--profile", "messenger", "--topic", "/chat/1/room", "--out", str(path)]
    assert main(["node", "init", *arguments]) == 0
    assert main(["node", "check", "--config", str(path)]) == 0
    said = capsys.readouterr().out
    assert "profile messenger, 1 namespace\n" in said
    assert load_config(path).data_dir == tmp_path / "data"
    identity = tmp_path / "data" / IDENTITY_FILE
    assert str(identity) in said
    assert identity.stat().st_mode & 0o777 == 0o600


def test_init_beside_a_folder_that_is_not_ours(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Neither file nor folder is touched, and the command may be given again."""
    path, thesis = tmp_path / "relay.toml", tmp_path / "data" / "thesis.tex"
    thesis.parent.mkdir()
    thesis.write_text("precious")

    assert main(["node", "init", "--out", str(path)]) == 1
    assert "thesis.tex" in capsys.readouterr().err
    assert not path.exists()
    thesis.unlink()
    assert main(["node", "init", "--out", str(path)]) == 0


def test_init_overwrites_nothing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A file that is there stays as it is."""
    path = tmp_path / "relay.toml"
    path.write_text("mine")
    assert main(["node", "init", "--out", str(path)]) == 1
    assert path.read_text() == "mine"
    assert "already exists" in capsys.readouterr().err
    assert main(["node", "init", "--out", str(tmp_path / "no" / "relay.toml")]) == 1


def test_check_says_everything(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """One line for each mistake, exit code 1."""
    path = tmp_path / "relay.toml"
    path.write_text('[node]\ndata_dir = "d"\nname = 3\n[store]\nttl_ms = 1\n')
    assert main(["node", "check", "--config", str(path)]) == 1
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) == 2
    assert "relay.toml:3" in lines[0]
    assert "relay.toml:5" in lines[1]


def test_check_sees_the_environment(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A variable that does not fit is found before the node is started with it."""
    path = tmp_path / "relay.toml"
    path.write_text('[node]\ndata_dir = "d"\n')
    monkeypatch.setenv("LUXRELAY_STORE_TTL_MS", "soon")
    assert main(["node", "check", "--config", str(path)]) == 1
    assert "LUXRELAY_STORE_TTL_MS" in capsys.readouterr().err


def test_check_for_programs(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """With --json each problem is an object with its line; a right file has none."""
    path = tmp_path / "relay.toml"
    assert main(["node", "init", "--topic", "/chat/1/room", "--out", str(path)]) == 0
    capsys.readouterr()
    assert main(["node", "check", "--config", str(path), "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {"problems": [], "doubts": []}
    path.write_text("[node]\nnmae = 1\n[store]\nttl_ms = 0\n")

    assert main(["node", "check", "--config", str(path), "--json"]) == 1

    problems = json.loads(capsys.readouterr().out)["problems"]
    assert len(problems) >= 2
    assert any(":2" in each["where"] for each in problems)
    assert all(each["what"] for each in problems)


def test_check_says_that_nothing_is_carried(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A node without namespaces is well-formed, and takes nothing."""
    path = tmp_path / "relay.toml"
    path.write_text('[node]\ndata_dir = "data"\n')

    assert main(["node", "check", "--config", str(path)]) == 0
    assert "accepts no messages until one is listed or followed" in capsys.readouterr().out


def test_a_token_for_a_gateway_that_is_off(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """It is made, and its owner is told why it is of no use yet."""
    path = tmp_path / "relay.toml"
    path.write_text('[node]\ndata_dir = "data"\n')
    new = ["node", "token", "new", "--config", str(path), "--scope", "read", "phone"]

    assert main(new) == 0
    said = capsys.readouterr()
    assert said.out.startswith("lrt_")
    assert "[gateway] listen" in said.err
    path.write_text('[node]\ndata_dir = "data"\n[gateway]\nlisten = "127.0.0.1:0"\n')
    assert main(new) == 0
    assert not capsys.readouterr().err


@pytest.fixture
def lone(tmp_path: Path) -> Path:
    path = tmp_path / "relay.toml"
    path.write_text('[node]\ndata_dir = "data"\n[gateway]\nlisten = "127.0.0.1:9643"\n')
    assert main(["node", "id", "--config", str(path)]) == 0
    return path


@pytest.mark.parametrize(
    ("name", "text", "code"),
    [
        ("revoked-users.json", '{"version": 1,}', 1),
        ("tokens.json", "", 1),
        ("identity.pem", "", 1),
        ("bans.json", '{"version": 99}', 1),
        ("bans.json", "damaged, which a start sets aside", 0),
    ],
)
def test_check_reads_the_data_folder_and_changes_nothing(lone, name, text, code, capsys):
    file = lone.parent / "data" / name
    file.write_text(text)
    before = sorted(file.parent.iterdir())

    assert main(["node", "check", "--config", str(lone)]) == code
    assert (name in capsys.readouterr().err) == bool(code)
    assert sorted(file.parent.iterdir()) == before


@pytest.mark.parametrize(
    ("peers", "words"),
    [
        (["192.0.2.1/tcp/9640/p2p/{own}"], "only this relay itself"),
        (["127.0.0.1/tcp/9640/p2p/{other}"], "itself listens there"),
        (["127.0.0.1/tcp/9640/p2p/{own}", "127.0.0.1/tcp/9660/p2p/{other}"], "warns of nothing"),
    ],
)
def test_check_warns_of_a_relay_that_is_its_own_peer(lone, capsys, peers, words):
    main(["node", "id", "--config", str(lone)])
    ids = {"own": capsys.readouterr().out.split()[-1]}
    ids["other"] = "12D3KooWS7kDtC7quUPH5EWincCLgxEPB13Y6oWMkgV3NFNES9RC"
    listed = json.dumps([f"/ip4/{each.format(**ids)}" for each in peers])
    gossip = f'[gossip]\nlisten = ["/ip4/0.0.0.0/tcp/9640"]\npeers = {listed}\n'
    lone.write_text(lone.read_text() + gossip)

    assert main(["node", "check", "--config", str(lone), "--json"]) == 0
    doubts = [x for x in json.loads(capsys.readouterr().out)["doubts"] if "itself" in x]
    assert [words in each for each in doubts] == [True] * (len(peers) == 1)


def test_revoke_user_says_what_it_has_done(lone, capsys):
    def token(*words):
        code = main(["node", "token", *words, "--config", str(lone)])
        return code, *capsys.readouterr()

    token("new", "app", "--scope", "read")
    token("new", "alice", "--scope", "read", "--topic", "/a")

    code, out, err = token("revoke-user", "app")
    assert (code, "are revoked" in out, "still works" in err) == (1, False, True)
    code, out, err = token("revoke-user", "alcie")
    assert (code, out.startswith("nothing is revoked")) == (0, True)
    code, out, err = token("revoke-user", "alice", "--days", "3")
    assert (code, "are revoked" in out, "lifted" in out) == (0, True, False)
    (ban,) = json.loads(token("bans", "--json")[1])
    assert ban["user"] in token("bans", "alice")[1]
    assert token("bans", "bob", "--json")[1].strip() == "[]"
    code, out, err = token("revoke-user", ban["user"])
    assert (code, "is lifted" in out) == (0, True)
    assert token("bans", "--json")[1].strip() == "[]"


def test_can_stop_outlasts_an_error_while_it_may_wait(lone, monkeypatch):
    busy = StoreError("try again", code="store.locked")
    answers = Mock(side_effect=[busy, busy, can_stop.StopVerdict((), (), ())])
    monkeypatch.setattr(can_stop, "can_stop", answers)
    monkeypatch.setattr("luxrelay.cli.cluster.changes._AGAIN_S", 0.01)
    words = ["cluster", "can-stop", "--config", str(lone)]

    assert (main(words), main([*words, "--wait-s", "60"])) == (1, 0)
