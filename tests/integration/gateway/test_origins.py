"""Origins with every port, and the log line of a refused page."""

import logging
from collections.abc import Callable

import pytest

from .conftest import RunningGateway


def test_an_origin_with_every_port_and_the_log_of_the_others(
    stand_with: Callable[..., RunningGateway], caplog: pytest.LogCaptureFixture
) -> None:
    """Each refused origin is logged once, escaped, and all of them up to a limit."""
    stand = stand_with(cors_origins=("http://localhost:*", "http://[::1]:*"))
    for origin in ("http://localhost", "http://localhost:5173", "http://[::1]:8000"):
        answer = stand.fetch("/v1/limits", Origin=origin)
        assert (answer.status, answer.headers["Access-Control-Allow-Origin"]) == (200, origin)

    refused = [
        "https://localhost:5173",
        "http://localhost.evil.example",
        "http://localhost:*",
        "http://localhost:1@evil.example",
        "http://localhost:1, http://localhost:2",
        "http://a.example\x9b2J",
        *(f"http://{number}.example" for number in range(40)),
    ]
    with caplog.at_level(logging.WARNING):
        for origin in [refused[0], *refused]:
            assert stand.fetch("/v1/limits", Origin=origin).status == 403
    lines = [x.fields for x in caplog.records if x.getMessage() == "a client was refused"]  # type: ignore[attr-defined]

    assert [line["why"].split("'")[1] for line in lines[:5]] == refused[:5]
    assert all(line["why"].isprintable() and "cors_origins" in line["hint"] for line in lines)
    assert len(lines) == 32
