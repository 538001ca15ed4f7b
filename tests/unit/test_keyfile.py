"""Key files."""

import base64
import os
import stat
from pathlib import Path

import pytest
from dilithium_py.ml_dsa import ML_DSA_65, ML_DSA_87

from luxrelay.bus import SignatureScheme, SigningKey
from luxrelay.bus.files.keystore import COST_MIN
from luxrelay.errors import KeyFileError
from luxrelay.keyfile import (
    FILE_BYTES_MAX,
    create_key_file,
    needs_passphrase,
    read_key_file,
    read_or_create,
)


@pytest.mark.parametrize("scheme", list(SignatureScheme))
@pytest.mark.parametrize("passphrase", [None, b"hush"])
def test_round_trip_and_mode(
    tmp_path: Path, scheme: SignatureScheme, passphrase: bytes | None
) -> None:
    """A key of any scheme comes back from its file, which only its owner may read."""
    key, path = SigningKey.generate(scheme), tmp_path / "alice.pem"

    create_key_file(path, key, passphrase, cost=COST_MIN)

    assert read_key_file(path, passphrase).seed == key.seed
    assert needs_passphrase(path) == (passphrase is not None)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert path.stat().st_size <= FILE_BYTES_MAX
    assert list(tmp_path.iterdir()) == [path]


def test_never_replaces_a_file(tmp_path: Path) -> None:
    """An existing file stays as it is."""
    path = tmp_path / "alice.pem"
    path.write_text("precious")

    with pytest.raises(KeyFileError, match="already exists"):
        create_key_file(path, SigningKey.generate())
    assert path.read_text() == "precious"
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize("mode", [0o604, 0o601, 0o662, 0o644])
def test_refuse_key_that_others_may_read(tmp_path: Path, mode: int) -> None:
    """A key with open permissions is not used, and the error says how to close them."""
    path = tmp_path / "alice.pem"
    create_key_file(path, SigningKey.generate())
    path.chmod(mode)

    with pytest.raises(KeyFileError, match="chmod 600"):
        read_key_file(path)


@pytest.mark.parametrize("mode", [0o640, 0o610, 0o660])
def test_an_own_key_that_is_open_to_an_own_group_is_closed(tmp_path, caplog, mode):
    create_key_file(path := tmp_path / "alice.pem", key := SigningKey.generate())
    path.chmod(mode)

    assert [read_key_file(path).public_field for _ in range(2)] == [key.public_field] * 2
    assert path.stat().st_mode & 0o777 == 0o600
    (warning,) = caplog.messages
    assert f"{path} was open to group {os.getegid()} (mode {mode:04o})" in warning


@pytest.mark.parametrize(
    ("call", "replacement"),
    [("geteuid", lambda: 54321), ("getegid", lambda: 54321), ("fchmod", lambda *_: None)],
    ids=["another user's", "another group's", "modes are ignored"],
)
def test_any_other_key_that_is_open_to_a_group_is_refused(tmp_path, monkeypatch, call, replacement):
    create_key_file(path := tmp_path / "alice.pem", SigningKey.generate())
    path.chmod(0o660)
    monkeypatch.setattr(os, "getgroups", list)
    monkeypatch.setattr(os, call, replacement)

    with pytest.raises(KeyFileError, match="chmod 600"):
        read_key_file(path)
    assert path.stat().st_mode & 0o777 == 0o660


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can make a file of root")
def test_root_leaves_its_key_readable_for_the_group_of_an_application(tmp_path, monkeypatch):
    create_key_file(path := tmp_path / "alice.pem", SigningKey.generate())
    os.chown(path, 0, 54321)
    path.chmod(0o640)
    monkeypatch.setattr(os, "getgroups", lambda: [54321])

    read_key_file(path)
    assert path.stat().st_mode & 0o777 == 0o440


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can make a file of root")
def test_a_mounted_secret_is_read(tmp_path: Path) -> None:
    """Root's, with mode 0440, behind a link; another user's file of that mode is refused."""
    key, path, link = SigningKey.generate(), tmp_path / "data.pem", tmp_path / "alice.pem"
    create_key_file(path, key)
    path.chmod(0o440)
    link.symlink_to(path.name)

    assert read_key_file(link).public_field == key.public_field
    os.chown(path, 1000, 1000)
    with pytest.raises(KeyFileError, match="chmod 600"):
        read_key_file(link)


@pytest.mark.parametrize("content", [b"", b"not a key", b"-----BEGIN PRIVATE KEY-----\nAA==\n"])
def test_refuse_what_is_no_key(tmp_path: Path, content: bytes) -> None:
    """Other bytes are a clear error."""
    path = tmp_path / "alice.pem"
    path.write_bytes(content)
    path.chmod(0o600)

    with pytest.raises(KeyFileError):
        read_key_file(path)


def test_refuse_missing_and_huge_file(tmp_path: Path) -> None:
    """A file that is not there, or far too large, is a clear error."""
    huge = tmp_path / "huge.pem"
    huge.write_bytes(bytes(FILE_BYTES_MAX + 1))
    huge.chmod(0o600)

    for path in (tmp_path / "none.pem", huge):
        with pytest.raises(KeyFileError):
            read_key_file(path)
    with pytest.raises(KeyFileError, match="cannot write"):
        create_key_file(tmp_path / "none" / "a.pem", SigningKey.generate())


def test_refuse_what_is_no_regular_file(tmp_path: Path) -> None:
    """A folder and a pipe nobody writes to are refused at once, without waiting."""
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe, 0o600)

    for path in (pipe, tmp_path):
        with pytest.raises(KeyFileError, match=r"not a regular file"):
            read_key_file(path)


def test_refuse_keystore_without_passphrase(tmp_path: Path) -> None:
    """An encrypted key asks for its passphrase by the option's name."""
    path = tmp_path / "alice.json"
    create_key_file(path, SigningKey.generate(), b"hush", cost=COST_MIN)

    with pytest.raises(KeyFileError, match="--passphrase-file"):
        read_key_file(path)
    with pytest.raises(KeyFileError, match="passphrase is wrong"):
        read_key_file(path, b"hushed")


def test_refuse_passphrase_without_keystore(tmp_path: Path) -> None:
    """A passphrase for a key in the clear is an error: somebody believes it is protected."""
    path = tmp_path / "alice.pem"
    create_key_file(path, SigningKey.generate())

    with pytest.raises(KeyFileError, match="not encrypted"):
        read_key_file(path, b"hush")


def test_refused_passphrase_leaves_nothing_behind(tmp_path: Path) -> None:
    """A key that cannot be sealed makes no file."""
    with pytest.raises(KeyFileError):
        create_key_file(tmp_path / "alice.json", SigningKey.generate(), b"")
    assert not list(tmp_path.iterdir())


def test_made_on_first_use(tmp_path: Path) -> None:
    """The second reading gives the key of the first."""
    path = tmp_path / "identity.pem"

    assert read_or_create(path).seed == read_or_create(path).seed


@pytest.mark.parametrize("name", ["", "/"])
def test_refuse_a_path_without_a_name(name: str) -> None:
    """A path that names no file is an error of ours."""
    with pytest.raises(KeyFileError, match="name"):
        create_key_file(Path(name), SigningKey.generate())


def test_identity_is_ed25519(tmp_path: Path) -> None:
    """A node's identity has no other scheme (G7)."""
    path = tmp_path / "identity.pem"
    create_key_file(path, SigningKey.generate(SignatureScheme.ML_DSA_65))

    with pytest.raises(KeyFileError, match="not Ed25519"):
        read_or_create(path)


def _der(tag: int, content: bytes) -> bytes:
    size = len(content)
    return bytes([tag]) + (bytes([size]) if size < 128 else b"\x82" + size.to_bytes(2)) + content


def _ml_dsa_file(path: Path, oid: int, private_key: bytes) -> Path:
    algorithm = _der(0x30, _der(6, bytes.fromhex("6086480165030403") + bytes([oid])))
    text = base64.encodebytes(_der(0x30, _der(2, b"\0") + algorithm + _der(4, private_key)))
    path.touch(0o600)
    path.write_bytes(b"-----BEGIN PRIVATE KEY-----\n" + text + b"-----END PRIVATE KEY-----\n")
    return path


@pytest.mark.parametrize(("library", "oid"), [(ML_DSA_65, 0x12), (ML_DSA_87, 0x13)])
def test_ml_dsa_key_with_its_expanded_form(tmp_path: Path, library, oid: int) -> None:
    """OpenSSL's default has both forms. They must agree, and the seed must be there."""
    seed, path = bytes(range(32)), tmp_path / "key.pem"
    public, expanded = library.key_derive(seed)

    _ml_dsa_file(path, oid, _der(0x30, _der(4, seed) + _der(4, expanded)))
    assert read_key_file(path).public_field[1:] == public
    with pytest.raises(KeyFileError, match="do not match"):
        read_key_file(_ml_dsa_file(path, oid, _der(0x30, _der(4, bytes(32)) + _der(4, expanded))))
    with pytest.raises(KeyFileError, match="has no seed"):
        read_key_file(_ml_dsa_file(path, oid, _der(4, expanded)))
