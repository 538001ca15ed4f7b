"""Notices that a new token allows fewer topics, in a stream that does not name its topics.

A relay then just stops listing them, as it does with a quiet topic. Only a request with the topic's
name tells the two apart. So the offsets keep the name of each topic that is listed only to tokens,
with one relay that has listed it. No other relay learns that name.
"""

from collections.abc import Mapping
from contextlib import closing
from dataclasses import replace
from typing import Final

from luxrelay.bus import topic_namespace
from luxrelay.errors import SyncRemoteError, SyncUnreachableError
from luxrelay.spark.source.connection import connect
from luxrelay.spark.source.options import SourceOptions, file_for, value_for
from luxrelay.spark.source.relays.survey import Survey
from luxrelay.spark.tokens import token_file
from luxrelay.sync.rpc.faults import is_denied

QUIET_MAX: Final = 256
"""Names that are kept of topics which no relay lists; each costs a call when its token changes."""


def token_topics(
    options: SourceOptions,
    saved: Mapping[str, str],
    survey: Survey,
    allowed: dict[str, str],
    *,
    every: bool = False,
) -> tuple[dict[str, str], dict[str, str]]:
    """Return the relay to keep for each topic, and the same of the topics that are now denied.

    Without ``every``, a relay is asked only until it denies one. It updates ``allowed``, which has
    the token that last allowed each unlisted topic.
    """
    if not (with_token := relays_with_token(options)):
        return {}, {}
    listed = {
        name: relay  # the last relay wins, and those without a token sort last
        for relay in sorted(survey.heads, key=lambda relay: relay not in with_token)
        for head in survey.heads[relay]
        if (name := survey.topics.get(head.parent_id))
    }
    kept = {name: relay for name, relay in {**saved, **listed}.items() if relay in with_token}
    denied, skipped, quiet = dict[str, str](), set(survey.down), kept.keys() - listed.keys()
    for name in allowed.keys() - quiet:
        del allowed[name]
    tokens = {relay: _token_in_file(options, relay) for relay in {kept[name] for name in quiet}}
    for name in sorted(quiet):
        if (relay := kept[name]) in skipped or allowed.get(name) == tokens[relay]:
            continue
        try:
            _ask_for(options, relay, name)
        except (SyncUnreachableError, SyncRemoteError) as error:
            allowed.pop(name, None)
            if isinstance(error, SyncRemoteError) and is_denied(error):
                denied[name] = relay
            if not (every and name in denied):
                skipped.add(relay)
        else:
            allowed[name] = tokens[relay]
    for name in [*allowed][:-QUIET_MAX]:
        del kept[name], allowed[name]
    return kept, denied


def relays_with_token(options: SourceOptions) -> set[str]:
    """Return the relays that are read with a token."""
    return {
        relay
        for relay in options.relays
        if value_for(options.token_file, relay) or value_for(options.token_variable, relay)
    }


def _token_in_file(options: SourceOptions, relay: str) -> str:
    """Return the token in a relay's file; empty for a variable, whose token cannot change."""
    path = None if value_for(options.token_variable, relay) else file_for(options.token_file, relay)
    return token_file(path, "source luxrelay").read() if path else ""


def _ask_for(options: SourceOptions, relay: str, name: str) -> None:
    topic = topic_namespace(name)
    with (
        connect(relay, replace(options, topics=(name,), parent=topic)) as client,
        closing(client.list_heads(topic)) as heads,
    ):
        next(heads, None)
