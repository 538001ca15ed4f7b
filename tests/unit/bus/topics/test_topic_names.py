"""Topic names beside ids, in text and in a relay's log."""

import io
import json
import logging

import pytest

from luxrelay.bus import topic_namespace
from luxrelay.bus.topics.topic_names import TopicNames
from luxrelay.node import logs

ROOM = "/chat/1/room"
ID = topic_namespace(ROOM).hex()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"0x{ID} is full", f"0x{ID} ({ROOM}) is full"),
        (f"in {ID[:12]}", f"in {ID[:12]} ({ROOM})"),
        (f"{ROOM} ({ID})", f"{ROOM} ({ID})"),
        (f"digest {ID}{ID[:24]}", f"digest {ID}{ID[:24]}"),
        ("ab" * 20, "ab" * 20),
    ],
    ids=["whole", "short", "named", "longer", "unknown"],
)
def test_only_a_known_id_gets_its_name(text: str, expected: str) -> None:
    """What cannot be a topic is no error."""
    assert TopicNames([ROOM, "", "\udc80", "x" * 100_000]).annotated(text) == expected


def test_a_log_line_names_the_topic(monkeypatch: pytest.MonkeyPatch) -> None:
    """In a field of its own, so that the others stay as programs expect them."""
    stream = io.StringIO()
    handler = logging.StreamHandler(stream)
    handler.setFormatter(logs.FieldFormatter("one", as_json=True))
    monkeypatch.setattr(logging.getLogger(logs.LOGGER), "handlers", [handler])
    logs.name_topics([ROOM])
    logs.log(logging.ERROR, "refused", topic=f"/lux/devnet/relay/header/{ID}")
    logs.log(logging.ERROR, "other", namespace="ab" * 20)
    named, other = map(json.loads, stream.getvalue().splitlines())
    assert (named["content_topic"], named["topic"][-40:]) == (ROOM, ID)
    assert "content_topic" not in other
