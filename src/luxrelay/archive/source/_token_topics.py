"""Notices that a new token allows fewer topics, in a stream that does not name its topics.

A relay then just stops listing them, as it does with a quiet topic. Only a request with the topic's
name tells the two apart. So the offsets keep the name of each topic that is listed only to tokens,
with one relay that has listed it. No other relay learns that name.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from dataclasses import replace

from luxrelay.archive.source._survey import Survey
from luxrelay.archive.source.options import SourceOptions, value_for
from luxrelay.archive.source.relays import connect
from luxrelay.bus import topic_namespace
from luxrelay.errors import SyncRemoteError, SyncUnreachableError
from luxrelay.sync.rpc.faults import is_denied


def token_topics(
    options: SourceOptions, saved: Mapping[str, str], survey: Survey
) -> tuple[dict[str, str], dict[str, str]]:
    """Return the relay to keep for each topic, and for each relay a topic that it now denies."""
    with_token = {
        relay
        for relay in options.relays
        if value_for(options.token_file, relay) or value_for(options.token_variable, relay)
    }
    if options.scope or not with_token:
        return {}, {}
    listed = {
        name: relay  # the last one counts, which is one without a token if there is any
        for relay in sorted(survey.heads, key=lambda relay: relay not in with_token)
        for head in survey.heads[relay]
        if (name := survey.topics.get(head.parent_id))
    }
    kept = {name: relay for name, relay in {**saved, **listed}.items() if relay in with_token}
    denied, skipped = dict[str, str](), set(survey.down)
    for name in sorted(kept.keys() - listed.keys()):
        if (relay := kept[name]) in skipped:
            continue
        try:
            _ask_for(options, relay, name)
        except (SyncUnreachableError, SyncRemoteError) as error:
            skipped.add(relay)
            if isinstance(error, SyncRemoteError) and is_denied(error):
                denied[relay] = name
        else:
            del kept[name]
    return kept, denied


def _ask_for(options: SourceOptions, relay: str, name: str) -> None:
    topic = topic_namespace(name)
    with (
        connect(relay, replace(options, topics=(name,), parent=topic)) as client,
        closing(client.list_heads(topic)) as heads,
    ):
        next(heads, None)
