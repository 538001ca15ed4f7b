"""The secrets, the pauses and the URLs of ``group work --url``."""

from base64 import b64encode

import pytest

from luxrelay.cli.group.pauses import Pause, retry_after_s
from luxrelay.cli.group.receiver import Receiver
from luxrelay.cli.group.webhook import read_secrets
from luxrelay.errors import InputError, UsageError

SECRET = bytes(range(32))
TEXT = b64encode(SECRET).decode()
NOON_S = 1_798_113_600
"""2026-12-24T12:00:00Z."""


@pytest.mark.parametrize(
    "saved",
    [
        f"whsec_{TEXT}".encode(),
        f"\n {TEXT.rstrip('=')} \r\n\r\n".encode("utf-8-sig"),
        f"whsec_{TEXT}\r\n".encode("utf-16"),
    ],
)
def test_a_secret_is_read_as_editors_save_it(tmp_path, saved):
    (tmp_path / "secret").write_bytes(saved)
    assert read_secrets(tmp_path / "secret") == [SECRET]


@pytest.mark.parametrize(
    "text", ["", "whsec_c2hvcnQ=", f'"whsec_{TEXT}"', f"whsk_{TEXT}", "é" * 44]
)
def test_what_is_no_secret_is_refused_and_not_shown(tmp_path, text):
    (tmp_path / "secret").write_text(text)
    with pytest.raises(InputError, match="openssl rand") as raised:
        read_secrets(tmp_path / "secret")
    assert TEXT not in str(raised.value)


@pytest.mark.parametrize(
    ("header", "seconds"),
    [
        ("120", 120),
        ("Thu, 24 Dec 2026 12:01:30 GMT", 90),
        ("Thu Dec 24 12:01:30 2026", 90),
        ("9" * 5000, 86_400),
        *((each, None) for each in ("", "-1", "soon", "²", "nan")),
    ],
    ids=lambda value: str(value)[:20],
)
def test_retry_after_is_seconds_or_a_date(header, seconds):
    assert retry_after_s(header, NOON_S) == seconds


def test_pauses_grow_until_a_job_is_judged():
    pause = Pause()
    assert [pause.begin("job", pause.until, None) for _ in range(7)] == [1, 2, 4, 8, 15, 30, 30]
    assert pause.begin("job", pause.until, 0) == 1
    assert pause.end("job", pause.until)
    assert pause.begin("job", pause.until, None) == 1


def test_requests_under_way_lengthen_a_pause_only_by_asking():
    pause = Pause()
    pause.begin("job", 100, 5)
    assert (pause.begin("job", 101, None), pause.end("job", 102), pause.until) == (None, False, 105)
    pause.begin("job", 103, 60)
    assert pause.until == 163


def test_a_job_that_fails_while_others_pass_waits_longer_than_they_do():
    pause, waits = Pause(), []
    pause.begin("refused", 0, None)
    assert (pause.until_for("other"), pause.until_for("refused")) == (1, 2)
    pause.end("other", 1)
    for _ in range(6):
        now = pause.until_for("refused")
        pause.begin("refused", now, None)
        waits.append((pause.until_for("other") - now, pause.until_for("refused") - now))
    assert waits == [(1, 3), (1, 5), (1, 9), (1, 16), (1, 31), (1, 31)]


@pytest.mark.parametrize(
    "url",
    ["", "localhost/x", "file:///x", "http://", "http://a b/", "http://[", "http://u:p@localhost"],
)
def test_a_url_that_cannot_be_used_is_refused(url):
    with pytest.raises(UsageError):
        Receiver(url, 1)
