"""The calls that list a relay's topics by name."""

import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.answers import Head
from luxrelay.bus.model.topics import ChangedLanes, TopicInfo
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.client import calls
from luxrelay.client.calls import Call
from luxrelay.errors import (
    BusArgumentError,
    ClientArgumentError,
    ClientRemoteError,
)

TOPICS_MAX: Final = 2_000_000
"""Topics in one listing."""
_PAGE: Final = 1000


def checked_pattern(text: object) -> TopicPattern:
    """Return a pattern; raise `ClientArgumentError` for anything else."""
    try:
        return TopicPattern.parse(text)
    except BusArgumentError as error:
        raise ClientArgumentError(error.what, where="pattern", hint=error.hint) from None


def _get[Result](
    path: str, read: Callable[[Any], Result], fields: Mapping[str, object]
) -> Call[Result]:
    return Call(target=f"{path}?{urlencode(fields)}", read=lambda x: read(json.loads(x.body)))


def heads(scope: NamespaceId | str, cursor: str, limit: int) -> Call[tuple[list[Head], str]]:
    """Return the call for a page of the heads of a topic or a pattern, and the next cursor."""
    if not isinstance(scope, str):
        return calls.heads(scope, cursor, limit)
    return _get(
        "/v1/directory/heads",
        lambda parsed: (list(map(Head.of, parsed["heads"])), str(parsed["nextCursor"])),
        {"pattern": scope, "limit": limit, "cursor": cursor},
    )


def changed_lanes(scope: Sequence[NamespaceId] | str, cursor: str) -> Call[ChangedLanes]:
    """Return the call for the lanes of some topics, or of a pattern, that have changed."""
    fields: dict[str, object] = {"limit": _PAGE, "cursor": cursor}
    if isinstance(scope, str):
        fields["pattern"] = scope
    else:
        fields["namespaces"] = ",".join(each.hex() for each in scope)
    return Call(
        target=f"/v1/changes?{urlencode(fields, safe=',')}",
        read=lambda answer: ChangedLanes.of(json.loads(answer.body)),
    )


def name_of(topic: NamespaceId) -> Call[str]:
    """Return the call for the name of a topic; it gives an empty one if the relay has none."""

    def read(parsed: Any) -> str:
        names = (TopicInfo.of(each).name for each in parsed["topics"])
        return next((each for each in names if each and topic_namespace(each) == topic), "")

    return _get("/v1/directory", read, {"namespace": topic.hex()})


class _Page(NamedTuple):
    topics: list[TopicInfo]
    cursor: str
    unnamed: int


class TopicPager:
    """Collects the pages of a pattern's topics; each may come from another relay."""

    def __init__(self, pattern: str) -> None:
        self._pattern = checked_pattern(pattern)
        self._cursor = ""
        self.topics: list[TopicInfo] = []
        self.unnamed = 0
        self.ended = False

    def call(self) -> Call[_Page]:
        """Return the call for the next page."""

        def read(parsed: Any) -> _Page:
            topics = list(map(TopicInfo.of, parsed["topics"]))
            if not all(each.name and self._pattern.matches(each.name) for each in topics):
                raise ValueError("a topic that the pattern does not match")
            return _Page(topics, str(parsed["nextCursor"]), int(parsed["unnamed"]))

        fields = {"pattern": self._pattern.text, "limit": _PAGE, "cursor": self._cursor}
        return _get("/v1/directory", read, fields)

    def take(self, page: _Page) -> None:
        """Add a page; raises `ClientRemoteError` for a list that does not end."""
        self.topics += page.topics
        self._cursor, self.ended = page.cursor, not page.cursor
        self.unnamed = max(self.unnamed, page.unnamed)
        if page.cursor and not (page.topics and len(self.topics) < TOPICS_MAX):
            raise ClientRemoteError("the list of topics does not end", where="/v1/directory")


def is_shared(topic: str) -> Call[bool]:
    """Return the call that tells a publisher whether a topic crosses to partners."""
    target = f"/v1/topics?{urlencode({'content_topic': topic})}"
    return Call(target=target, read=lambda answer: "shared" in json.loads(answer.body))
