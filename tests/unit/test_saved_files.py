"""Every kind of file that people hand in, as editors and shells save it."""

import codecs
import io
import json
import os
import ssl
import sys
import time
from pathlib import Path

import pytest

from luxrelay.base.parsing.textfile import NotTextError, decode_text, read_lines
from luxrelay.bus import MsgHeader, NamespaceId, SigningKey, topic_namespace
from luxrelay.bus.files.keystore import COST_MIN
from luxrelay.bus.finality import FinalityRow, FinalityState, FinalityStatement
from luxrelay.cli.main import main
from luxrelay.cli.options.passphrase import open_key, read_passphrase
from luxrelay.cli.options.quotas import read_quotas
from luxrelay.client import LaneSigner
from luxrelay.client.connection import Contexts
from luxrelay.errors import InputError, KeyFileError
from luxrelay.keyfile import create_key_file, create_shared_key, read_key_file, read_shared_key
from luxrelay.node.api.tls import server_context
from luxrelay.node.config.loading import load_config
from luxrelay.node.finality import FinalityFile
from luxrelay.node.parts.tuning import read_places
from luxrelay.node.policies import read_policy_file
from luxrelay.node.store import IncomingMessage, RelayStore, RelayStoreConfig
from luxrelay.sim.scenario import load_scenario
from luxrelay.sim.workload import read_chat
from luxrelay.sync.rpc.tls import ServerTls
from luxrelay.testing.certificates import TestAuthority

ROOT = Path(__file__).resolve().parents[2]
KEY = SigningKey.generate()
FORMS = {
    "utf-8": lambda text: text.encode(),
    "no-final-newline": lambda text: text.rstrip("\n").encode(),
    "notepad": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "powershell": lambda text: ("\ufeff" + text.replace("\n", "\r\n")).encode("utf-16-le"),
    "utf-16-be": lambda text: ("\ufeff" + text.rstrip("\n")).encode("utf-16-be"),
    "utf-32": lambda text: text.encode("utf-32"),
}


@pytest.fixture(params=FORMS)
def form(request):
    """Turns text into the bytes of a file."""
    return FORMS[request.param]


@pytest.fixture
def save(form, tmp_path):
    """Saves text as a private file in each form."""

    def write(text, name="saved"):
        path = tmp_path / name
        path.write_bytes(form(text))
        path.chmod(0o600)
        return path

    return write


@pytest.fixture
def run(capsys):
    """Runs a command that succeeds, and returns its output."""

    def command(*words):
        capsys.readouterr()
        assert main([str(word) for word in words]) == 0, capsys.readouterr().err
        return capsys.readouterr().out

    return command


@pytest.mark.parametrize("size", [1, 2, 3, 5, 1000])
def test_lines_do_not_depend_on_how_the_bytes_arrive(form, size):
    """U+0A0D has the bytes of CR and LF in UTF-16, and only LF ends a line."""
    lines = ["één", "", " \u0a0d\t👩\u200d🎨 ", "a\rb\u2028c\x85"]
    data = form("\n".join(lines) + "\n")
    chunks = [data[at : at + size] for at in range(0, len(data), size)]

    assert list(read_lines(chunks, 100)) == [line.encode() for line in lines]
    assert decode_text(data).removesuffix("\n").split("\n") == lines


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_joined_files_lose_every_mark(encoding):
    """`cat a b c`, of which the last is empty."""
    data = b"".join(text.encode(encoding) for text in ("a\r\n", "b\r\n", ""))

    assert list(read_lines([data], 10)) == [b"a", b"b"]
    assert decode_text(data) == "a\nb\n"


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        ("one\r\ntwo\r\n".encode("utf-16-le"), "UTF-16 without a byte order mark"),
        ("one".encode("utf-16-be"), "UTF-16 without a byte order mark"),
        ("да\nнет\n".encode("utf-16-le"), "UTF-16 without a byte order mark"),
        ("one".encode("utf-16")[:-1], "UTF-16 byte order mark"),
        (codecs.BOM_UTF16_LE + b"\x00\xd8a\x00", "UTF-16 byte order mark"),
    ],
)
def test_no_encoding_is_guessed(data, cause):
    """Not even the first line is taken."""
    with pytest.raises(NotTextError, match=cause):
        next(read_lines([data], 100))
    with pytest.raises(NotTextError, match=cause):
        decode_text(data)


def test_another_encoding_is_named_with_its_line():
    """Windows-1252 cannot be told from other code pages."""
    with pytest.raises(NotTextError, match="line 2 is not UTF-8"):
        decode_text("tea\ncafé\n".encode("cp1252"))


def test_cr_alone_is_not_taken_for_one_long_line():
    """A stream cannot know before its end that no LF comes."""
    assert decode_text(b"a\rb\r") == "a\nb\n"
    with pytest.raises(OSError, match="CR alone"):
        list(read_lines([b"a\rb\r"], 10))


def test_the_limit_of_a_line_counts_its_text_only(form):
    """Neither the mark, the line end nor the width of UTF-16 counts."""
    assert list(read_lines([form("12345\n")], 5)) == [b"12345"]
    with pytest.raises(OSError, match="line 2 has more than 5 bytes"):
        list(read_lines([form("1\n123456\n")], 5))


def test_a_long_line_is_refused_before_it_ends():
    """The rest of the stream is not read."""
    chunks = iter([b"x" * 100] * 50)
    with pytest.raises(OSError, match="line 1 has more than 250 bytes"):
        list(read_lines(chunks, 250))
    assert len(list(chunks)) == 47


def test_an_endless_line_is_an_error_even_if_long_ones_are_cut():
    with pytest.raises(OSError, match="a line has no end"):
        list(read_lines([b"x" * 2**20] * 100, 5, cut_long=True))


def test_a_caller_may_go_on_behind_a_long_line():
    """It recognises the line by its length."""
    lines = read_lines([b"x" * 50, b"\r" * 50, b"\nnext\n"], 5, cut_long=True)
    assert [len(line) for line in lines] == [6, 4]


@pytest.mark.parametrize("passphrase", [None, b"hush"])
def test_key(save, tmp_path, passphrase):
    """PEM and keystore."""
    create_key_file(tmp_path / "key", KEY, passphrase, cost=COST_MIN)
    assert read_key_file(save((tmp_path / "key").read_text()), passphrase).seed == KEY.seed


def test_shared_key(save, tmp_path):
    """It is the file that is most often passed between people."""
    key = create_shared_key(tmp_path / "key")
    assert read_shared_key(save((tmp_path / "key").read_text())) == key


def test_passphrase(save):
    """Spaces are part of it."""
    assert read_passphrase(save(" grüne Tür \n")) == " grüne Tür ".encode()


@pytest.mark.parametrize(
    ("sealed_with", "file"),
    [
        (codecs.BOM_UTF8 + b"hush", codecs.BOM_UTF8 + b"hush\r\n"),
        (codecs.BOM_UTF8 + b"hush", b"hush\n"),
        (codecs.BOM_UTF8, codecs.BOM_UTF8 + b"\r\n"),
        (b"h\0u\0s\0h\0\r\0", "hush\r\n".encode("utf-16-le")),
    ],
)
def test_key_encrypted_with_the_bytes_of_its_passphrase_file_opens(tmp_path, sealed_with, file):
    """Earlier versions made such keys. The passphrase comes through a pipe, which is read once."""
    create_key_file(tmp_path / "key", KEY, sealed_with, cost=COST_MIN)
    reading, writing = os.pipe()
    os.write(writing, file)
    os.close(writing)
    try:
        assert open_key(tmp_path / "key", Path(f"/dev/fd/{reading}")).seed == KEY.seed
    finally:
        os.close(reading)


@pytest.mark.parametrize(
    ("file", "error", "words"),
    [
        (codecs.BOM_UTF8 + b"other\n", KeyFileError, "wrong"),
        (b"hush \r\n", KeyFileError, "space at the passphrase's start or end"),
        ("hush\n".encode("utf-16-le"), InputError, "UTF-16"),
    ],
)
def test_wrong_passphrase_file_names_the_cause(tmp_path, file, error, words):
    """The other readings that were tried do not hide it."""
    create_key_file(tmp_path / "key", KEY, b"hush", cost=COST_MIN)
    (tmp_path / "passphrase").write_bytes(file)
    with pytest.raises(error, match=words):
        open_key(tmp_path / "key", tmp_path / "passphrase")


def test_token_and_contexts(save, run, tmp_path, monkeypatch):
    """A token goes into the file of contexts, which people edit too."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    run("context", "add", "here", "127.0.0.1:1", "--token-file", save("lux_secret\n"))
    save(Contexts.path().read_text(), Contexts.path())
    assert run("context", "token") == "lux_secret\n"


def test_proof(save, run):
    """`archive prove > proof.json` in PowerShell."""
    clean = ROOT / "examples" / "proof.json"
    assert run("verify", save(clean.read_text())) == run("verify", clean)


def test_policy_as_a_file_and_on_standard_input(save, form, run, tmp_path, monkeypatch):
    """And the signed document that a relay reads."""
    owner = {"type": "raw_key", "value": "0x" + KEY.public_field.hex()}
    text = json.dumps({"owner": owner}, indent=1) + "\n"
    encoded = run("policy", "encode", text)
    assert run("policy", "encode", save(text)) == encoded
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(form(text))))
    assert run("policy", "encode", "-") == encoded

    create_key_file(tmp_path / "key", KEY)
    signed = run(
        "policy", "sign", text, "--key", tmp_path / "key", "--network", "n", "--topic", "/a"
    )
    (document,) = read_policy_file(save(f"# für Jörg\n{signed}"))
    assert document.namespace_id == topic_namespace("/a")


def test_header(save, run):
    """Hex that was redirected into a file."""
    text = "0x" + LaneSigner(KEY, topic_namespace("/a")).sign(b"", 1).header.hex()
    assert run("header", "decode", save(text + "\n")) == run("header", "decode", text)


def test_quota(save, run, tmp_path):
    """One in hex a line."""
    create_key_file(tmp_path / "key", KEY)
    words = ("--network", "n", "--owner", KEY.public_field.hex(), "--messages", 3, "--anywhere")
    line = run("fees", "issue", "--key", tmp_path / "key", *words)
    assert [quota.encode().hex() for quota in read_quotas(save(line))] == [line.strip()[2:]]


def test_finality_statements(save):
    """The last statement counts without a final newline."""
    namespace = NamespaceId(bytes(20))
    rows = (FinalityRow(namespace, 7, bytes(32), FinalityState.FINALIZED),)
    said = FinalityStatement(network="n", number=1, issued_ms=1, rows=rows, signer=KEY.public_field)
    path = save(said.signed_by(KEY).encode().hex() + "\n")
    assert FinalityFile(path, "n", [KEY.public_field]).finalized_seq(namespace) == 7


def test_configuration(save):
    """Text in it keeps its letters."""
    path = save('[node]\ndata_dir = "Zürich"\n')
    assert load_config(path, {}).data_dir.name == "Zürich"


def test_places(save):
    """A table that a spreadsheet wrote."""
    assert read_places(save("192.0.2.0/24,64500,EU\n")).place("192.0.2.7").region == "EU"


def test_certificates(save, monkeypatch):
    """For the sync port and for the gateway."""
    monkeypatch.delattr("os.memfd_create", raising=False)  # as with conda and on macOS
    issued = TestAuthority("authority", at_ms=0).sign("relay")
    files = save(issued.certificate.decode(), "certificate"), save(issued.key.decode(), "key")
    assert ServerTls.from_files(*files).key.strip() == issued.key.strip()
    assert isinstance(server_context(*files), ssl.SSLContext)
    long_chain = save(issued.certificate.decode() * 200, "chain")
    assert isinstance(server_context(long_chain, files[1]), ssl.SSLContext)


def test_scenario(save):
    """A copy of one that ships."""
    text = (ROOT / "src/luxrelay/sim/scenarios/propagation.toml").read_text("utf-8")
    assert load_scenario(str(save(text))) == load_scenario("propagation")


def test_chat_workload(save):
    """JSON lines."""
    line = '{"channel": "a", "sender": "b", "sent_ms": 1, "text": "grüß"}\n'
    assert [message.text for message in read_chat(save(line * 2))] == ["grüß", "grüß"]


def test_import(save, run, tmp_path):
    """`store export > messages.jsonl` in PowerShell."""
    now, parent = time.time_ns() // 1_000_000, topic_namespace("/a")
    header = MsgHeader.decode(LaneSigner(KEY, parent).sign(b"hello", now).header)
    with RelayStore.open(tmp_path / "old" / "store", RelayStoreConfig(), now_ms=now) as store:
        message = IncomingMessage(header=header, blob=b"hello", parent=parent, received_at=now)
        store.put_many([message], now)
    path = save(run("store", "export", tmp_path / "old"))
    assert json.loads(run("store", "import", tmp_path / "new", path, "--json"))["stored"] == 1
