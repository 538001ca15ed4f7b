"""The text of a foreign exception reaches no log and no error."""

import errno
import logging
import re
from urllib.error import HTTPError

import pytest

from luxrelay.base.foreign import describe, describe_at
from luxrelay.errors import ConfigError
from luxrelay.node.core.provider.config import ProviderConfig
from luxrelay.node.logs import FieldFormatter
from luxrelay.node.parts.provider_loading import load_provider


def caught(error, cause=None):
    try:
        raise error from cause  # noqa: TRY301
    except BaseException as raised:  # noqa: BLE001
        return raised


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (KeyError("s3cret"), "KeyError"),
        (HTTPError("https://a.org/s3cret", 429, "s3cret", {}, None), "HTTPError (HTTP 429)"),
        (
            OSError(errno.ENOENT, "s3cret", "s3cret"),
            "FileNotFoundError (No such file or directory)",
        ),
        (ExceptionGroup("s3cret", [SystemError("s3cret")]), "SystemError"),
        (
            caught(ValueError("s3cret"), TimeoutError("s3cret")),
            "ValueError, caused by TimeoutError",
        ),
        (ConfigError("ours", hint=""), str(ConfigError("ours", hint=""))),
    ],
)
def test_types_and_codes_are_shown(error, expected):
    assert describe(error) == expected


@pytest.mark.parametrize("as_json", [True, False])
def test_a_log_line_has_places_but_no_text(as_json):
    """Wherever a record carries the exception; a traceback's source lines stay out too."""
    error = caught(ValueError("s3cret"), KeyError("s3cret"))
    error.add_note("s3cret")
    record = logging.LogRecord("x", logging.ERROR, "", 0, "%r", (error,), (None, error, None))
    record.fields = {"reason": error}

    line = FieldFormatter("relay", as_json=as_json).format(record)

    assert "s3cret" not in line
    assert re.search(r"test_foreign.py:\d+ in caught", line)
    assert re.fullmatch(
        r"ValueError, caused by KeyError at test_foreign.py:\d+", describe_at(error)
    )


@pytest.mark.parametrize(
    ("option", "why"),
    [("url", r"ValueError at leaking.py:2"), ("uri", "missing a required argument: 'url'")],
)
def test_a_provider_that_fails_to_load_shows_no_option(tmp_path, monkeypatch, option, why):
    (tmp_path / "leaking.py").write_text("def make(folder, url):\n    int(url)\n")
    monkeypatch.syspath_prepend(tmp_path)

    with pytest.raises(ConfigError, match=why) as raised:
        load_provider(ProviderConfig(entry_point="leaking:make", options=(f"{option}=s3cret",)))
    assert "s3cret" not in str(raised.value)
