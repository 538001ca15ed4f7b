"""`pub`, `sub` and `channel chat` between pipes, with text as people have it."""

import io
import json
import os
import signal
import subprocess
import sys
import threading
from contextlib import contextmanager
from subprocess import PIPE

import pytest

from luxrelay import Client, SigningKey
from luxrelay.bus import lane, topic_namespace
from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.cli.main import main
from luxrelay.keyfile import create_key_file

from .conftest import PATIENCE_S, ROOM, held, started

pytestmark = pytest.mark.slow
KEY = SigningKey.generate()


@pytest.fixture(autouse=True)
def user(tmp_path, monkeypatch, relay):
    """A folder with a key, and the relay's token in the environment."""
    monkeypatch.chdir(tmp_path)
    for name in ("XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_STATE_HOME"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.setenv("LUXRELAY_TOKEN", relay.token)
    create_key_file(tmp_path / "key", KEY)


@pytest.fixture
def run(relay, monkeypatch):
    """Runs a command in this process; returns its exit code, output and error output."""

    def command(*words, stdin=b"", encoding="utf-8"):
        out, err = (io.TextIOWrapper(io.BytesIO(), encoding) for _ in range(2))
        with monkeypatch.context() as patch:
            patch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin)))
            patch.setattr(sys, "stdout", out)
            patch.setattr(sys, "stderr", err)
            code = main([*words, "--gateway", relay.url])
        out.flush()
        err.flush()
        return code, out.buffer.getvalue(), err.buffer.getvalue().decode(errors="replace")

    return command


@pytest.fixture
def publish(topic):
    """The words of the command that publishes lines."""
    return ["pub", topic, "--key", "key"]


@contextmanager
def process(relay, *words):
    """Yield a command with pipes at all three ends."""
    command = [sys.executable, "-m", "luxrelay", *words, "--gateway", relay.url]
    environment = os.environ | {"LUXRELAY_TOKEN": relay.token}
    with subprocess.Popen(
        command, stdin=PIPE, stdout=PIPE, stderr=PIPE, bufsize=0, env=environment
    ) as child:
        try:
            yield child
        finally:
            child.kill()


def stored(relay, topic):
    """Return what the key has published."""
    return held(relay, lane(topic_namespace(topic), KEY.public_field))


def put(relay, topic, *payloads):
    """Publish exact bytes."""
    with Client(relay, key=KEY) as publisher:
        for payload in payloads:
            publisher.send(topic, payload)


def first_message(relay, topic):
    """Wait for a topic's first payload."""
    with Client(relay) as client, client.subscribe(topic) as subscriber:
        return subscriber.receive(PATIENCE_S).payload


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_lines_are_published_as_utf8(run, publish, relay, topic, encoding):
    """Blank lines and spaces stay."""
    code, _, err = run(*publish, stdin=" één \r\n\r\ntwo".encode(encoding))
    assert (code, err) == (0, "")
    assert stored(relay, topic) == [" één ".encode(), b"", b"two"]


def test_raw_lines_pass_untouched(run, publish, relay, topic):
    """Also what looks like a mark or a line end of Windows."""
    code, _, err = run(*publish, "--raw", stdin=b"\xff\xfea\0\r\n\0\x80")
    assert (code, err) == (0, "")
    assert stored(relay, topic) == [b"\xff\xfea\0\r", b"\0\x80"]


def test_other_bytes_pass_with_one_warning(run, publish, relay, topic):
    """Programs have always piped them in."""
    code, _, err = run(*publish, stdin=b"tea\nth\xe9\n\xe9\n")
    assert (code, err.count("\n")) == (0, 1)
    assert "line 2 is not UTF-8" in err
    assert stored(relay, topic) == [b"tea", b"th\xe9", b"\xe9"]


def test_utf16_without_a_mark_is_refused(run, publish, relay, topic):
    """Nothing is signed."""
    code, _, err = run(*publish, stdin="one\r\ntwo\r\n".encode("utf-16-le"))
    assert code == 1
    assert "UTF-16" in err
    assert stored(relay, topic) == []


def records(relay, topic):
    """Return the payload, key, id and deletion of a topic's records."""
    with Client(relay) as client:
        return [(x.payload, x.key, x.id, x.deleted) for x in client.history(topic).messages]


def test_keys_and_ids_come_from_options_or_from_each_line(run, publish, relay, topic):
    lines = [b'{"who": "ann", "n": 1}', b'{"n": "two", "who": 7}']
    fields = ["--key-field", "who", "--id-field", "n"]
    assert run(*publish, *fields, stdin=b"\n".join(lines))[0] == 0
    assert run(*publish, "--record-key", "bob", "text")[0] == 0
    assert run(*publish, "--record-key", "bob", "--delete", "--id", "last")[0] == 0
    assert run(*publish, "--key-field", "who", "--delete", stdin=lines[0])[0] == 0
    assert records(relay, topic) == [
        (lines[0], "ann", "1", False),
        (lines[1], "7", "two", False),
        (b"text", "bob", None, False),
        (b"", "bob", "last", True),
        (b"", "ann", None, True),
    ]


def test_only_the_named_fields_of_a_line_are_judged(run, publish, relay, topic):
    others = (
        b"NaN",
        b"-Infinity",
        b"1e999",
        b'"cut \\ud83d"',
        b'"\xe9t\xe9"',
        b"9" * 5000,
        b'1, "x": 2',
    )
    lines = [b'{"k": %d, "x": %s}' % each for each in enumerate(others)]
    stdin = b"\n".join([lines[0], b" ", *lines[1:], b"", b""])
    assert run(*publish, "--key-field", "k", stdin=stdin)[0] == 0
    assert records(relay, topic) == [(x, str(n), None, False) for n, x in enumerate(lines)]


def test_blank_lines_count_in_the_number_of_the_first_unsent_line(run, publish):
    code, _, err = run(*publish, "--key-field", "k", stdin=b'{"k": 1}\n\n\n{}\n\n{"k": 3}\n')
    said = "3 of the 6 lines read are known as stored; the first that is not: line 4"
    assert (code, said in err) == (1, True), err


@pytest.mark.parametrize(
    ("line", "words"),
    [
        (b"text", "not JSON"),
        (b'["k"]', "no JSON object with the field 'k'"),
        (b'{"k": null}', "neither text nor a whole number"),
        (b'{"k": ""}', "a key has 1 to"),
        (b'{"k": 1, "k": 2}', "twice"),
        (b'{"k": NaN}', "neither text nor a whole number"),
        (b'{"k": "cut \\ud83d"}', "surrogate"),
        (b"[" * 200_000, "not JSON"),
    ],
    ids=range(8),
)
def test_a_line_without_its_key_ends_the_input(run, publish, relay, topic, *, line, words):
    code, _, err = run(*publish, "--key-field", "k", stdin=b'{"k": 1}\n%s\n{"k": 3}\n' % line)
    assert (code, words in err, "line 2" in err) == (1, True, True), err
    assert records(relay, topic) == [(b'{"k": 1}', "1", None, False)]


@pytest.mark.parametrize(
    "words",
    [
        ["--delete"],
        ["--delete", "--record-key", "k", "text"],
        ["--record-key", "k", "--key-field", "k"],
        ["--id", "1", "--id-field", "n", "text"],
    ],
    ids=range(4),
)
def test_contradicting_fields_publish_nothing(run, publish, relay, topic, words):
    code, _, err = run(*publish, *words)
    assert (code, "give " in err) == (1, True)
    assert stored(relay, topic) == []


def test_lines_before_a_long_one_are_stored(run, publish, relay, topic):
    """The long one is not cut up, and nothing behind it is sent."""
    code, _, err = run(*publish, stdin=b"a\n" + b"x" * (MAX_BLOB_BYTES + 1) + b"\nb\n")
    assert code == 1
    assert "line 2 has more than" in err
    assert stored(relay, topic) == [b"a"]


def test_sub_keeps_printable_text_whole(run, relay, topic):
    """Joiners, direction marks, backslashes and characters that Python does not know yet."""
    lines = ["a\tb\u00a0c", "👩\u200d🎨 می\u200cروم\u200f", "\\n \U0001fae9", "x" * 150_000]
    put(relay, topic, *lines)
    assert run("sub", topic, "--count", "4")[1].decode().split("\n") == [*lines, ""]


def test_a_sender_cannot_forge_a_line(run, relay, topic):
    """Nor steer the terminal; --raw has the bytes."""
    payload = "a\nb\r\x1b[2J\x0b\x85\u2028\u202e".encode() + b"\x85"
    put(relay, topic, payload)
    assert (
        run("sub", topic, "--count", "1")[1] == rb"a\nb\r\x1b[2J\x0b\u0085\u2028\u202e\x85" + b"\n"
    )
    assert run("sub", topic, "--count", "1", "--raw")[1] == payload


def test_output_in_a_code_page(run, topic, monkeypatch):
    """A pipe gets UTF-8; who asks for the code page gets escapes for what it lacks."""
    monkeypatch.setenv("PYTHONIOENCODING", "cp1252")
    code, out, _ = run("pub", topic, "--key", "key", "é😀", encoding="cp1252")
    assert (code, out[:8]) == (0, b"1 stored")
    assert run("sub", topic, "--count", "1", encoding="cp1252")[1] == b"\xe9\\U0001f600\n"
    monkeypatch.delenv("PYTHONIOENCODING")
    assert run("sub", topic, "--count", "1", encoding="cp1252")[1] == "é😀\n".encode()


def test_chat_sends_a_line_as_one_message(run, topic, monkeypatch):
    """Its JSON stays JSON in a code page."""
    monkeypatch.setenv("PYTHONIOENCODING", "cp1252")
    monkeypatch.setattr("luxrelay.cli.channel.LINGER_S", 0)
    lines = ["  é😀", "a" * 70_000]
    words = ("channel", "chat", "room", "--topic", topic, "--key", "key", "--no-state", "--json")
    code, out, _ = run(*words, stdin="\r\n\r\n".join(lines).encode("utf-16"), encoding="cp1252")
    events = [json.loads(line) for line in out.splitlines()]
    assert code == 0
    assert [event["message"] for event in events if event["event"] == "sending"] == lines


def test_a_line_leaves_while_the_pipe_stays_open(publish, relay, topic):
    """And SIGTERM ends the command with an account."""
    with process(relay, *publish) as child:
        child.stdin.write(b"a\n")
        assert first_message(relay, topic) == b"a"
        child.terminate()
        assert child.wait(PATIENCE_S) == 143
        assert child.stderr.read().endswith(b"luxrelay: terminated\n")


@pytest.mark.regression
@pytest.mark.parametrize("is_stuck", [False, True])
def test_sigterm_lets_pub_finish_its_lines(run, relay, topic, monkeypatch, is_stuck):
    def send(client, name, lines, real=Client._send_records):
        real(client, name, lines.take(1))
        os.kill(os.getpid(), signal.SIGTERM)
        threading.Event().wait(PATIENCE_S if is_stuck else 0)
        real(client, name, lines)

    monkeypatch.setattr(Client, "_send_records", send)
    monkeypatch.setattr("luxrelay.cli.process.stopping.FINISH_S", 0.05 if is_stuck else PATIENCE_S)
    code, _, _ = run("pub", topic, "--key", "key", stdin=b"a\nb\nc\n")
    assert code == 143
    assert (stored(relay, topic) == [b"a", b"b", b"c"]) != is_stuck


def test_pub_gives_up_while_the_pipe_stays_open(node, monkeypatch, capsys):
    """The relay goes away when the first line is asked for; the pipe never ends."""
    relay = started(node)
    monkeypatch.setenv("LUXRELAY_TOKEN", relay.token)

    class Pipe(io.BytesIO):
        def read(self, size):
            assert not self.tell(), "pub waits for input although the relay has taken nothing"
            node.stop()
            return super().read(size)

    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(Pipe(b"a\nb\n")))
    assert main(["pub", ROOM, "--gateway", relay.url, "--wait-max-s", "1"]) == 1
    err = capsys.readouterr().err
    assert "0 of the 2 lines read are known as stored; the first that is not: line 1" in err
    assert "no message was stored for 1 s" in err


@pytest.mark.parametrize("words", [["sub"], ["sub", "--ordered"]])
def test_a_reader_that_leaves_ends_the_command(relay, topic, words):
    """`| head -1` on a topic where nothing more comes."""
    put(relay, topic, "only")
    with process(relay, *words, topic) as child:
        assert child.stdout.readline().endswith(b"only\n")
        child.stdout.close()
        assert child.wait(PATIENCE_S) == 1
        assert b"Traceback" not in child.stderr.read()
