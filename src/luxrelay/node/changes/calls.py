"""`ChangeCalls`: describes, previews and submits an operator's changes of topics and tokens.

The methods block.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from luxrelay.bus import topic_namespace
from luxrelay.bus.changes.change import (
    CUT_OFFS,
    DELETED,
    RECORD,
    Change,
    ChangeSubject,
    SubjectKind,
)
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.errors import GatewayError, NodeError
from luxrelay.node.changes.description import Descriptions, reductions_json
from luxrelay.node.changes.keeper import ChangeKeeper
from luxrelay.node.changes.reductions import Reduction
from luxrelay.node.config.namespaces import NAMESPACES_MAX, PATTERNS_MAX
from luxrelay.node.core.access.tokens import Token, token_of
from luxrelay.node.net.addresses import peer_text

TOPICS_MAX: Final = 4 * NAMESPACES_MAX
"""The most topics with settings of their own, from the file and from changes together."""


class ChangeCalls:
    """Answers the operator's commands that describe, preview and submit changes.

    Any thread may call it; refusals are `GatewayError`.

    Args:
        keeper: Has the changes.
        own_id: The relay's peer id.
        peer_names: Returns what the peers call themselves, by their ids.
        clock_ms: The relay's time.
    """

    def __init__(
        self,
        keeper: ChangeKeeper,
        own_id: str,
        peer_names: Callable[[], Mapping[str, str]],
        clock_ms: Callable[[], int],
    ) -> None:
        self._keeper = keeper
        self._book = keeper.book
        self._own_id = own_id
        self._peer_names = peer_names
        self._clock_ms = clock_ms

    def describe(self, name: str | None) -> dict[str, Any]:
        """Return one topic or pattern, or with None all, and what a change must be signed for."""
        file, descriptions = self._keeper.file, Descriptions(self._keeper)
        if name is None:
            topics = list(descriptions.all())
        else:
            topics = [descriptions.one(ChangeSubject.of_topics(name))] if name else []
        return {
            "relay": file.name,
            "timeMs": self._clock_ms(),
            "network": self._book.network,
            "operatorKeys": [each.hex() for each in file.operator_keys],
            "eraseKeys": [each.hex() for each in file.erase_keys],
            "topics": topics,
        }

    def preview(self, lines: Sequence[str]) -> dict[str, Any]:
        """Return what changes would delete, and the cut-offs that each must carry.

        The changes are unsigned, so the relay gets no signature that it could apply.
        """
        changes = self._keeper.with_cut_offs(self._parsed(lines, self._book.objection_to_values))
        named = {topic_namespace(each.subject.name): each.subject.name for each in changes}
        reductions = self._reductions(changes)
        return {
            "reductions": reductions_json(self._keeper, reductions, named, self._clock_ms()),
            "cutOffs": [each.values.get(CUT_OFFS) for each in changes],
            "twins": [twin.digest.hex() for each in changes for twin in self._twins(each)],
        }

    def _twins(self, change: Change) -> list[Change]:
        """Return the saved changes that have made the same token at another time."""
        if change.subject.kind is not SubjectKind.TOKEN:
            return []
        own = (each for each in self._book.state.listed if each.subject == change.subject)
        return [each for each in own if _undated(each) == _undated(change)]

    def submit(self, lines: Sequence[str], ids: Collection[bytes]) -> dict[str, Any]:
        """Save signed changes, all or none; return how far they and earlier ones have come."""
        changes = self._parsed(lines, self._book.objection)
        if new := [each for each in changes if each.digest not in self._book.state.digests]:
            erase_keys = self._keeper.file.erase_keys
            if self._reductions(new) and not all(each.key in erase_keys for each in new):
                raise GatewayError(
                    "the change would delete messages, and no erase key has signed it",
                    where=new[0].subject.name,
                    hint="sign it with a key that node.erase_keys lists",
                    code="gateway.scope",
                )
            try:
                self._book.add(new)
            except NodeError as error:
                raise GatewayError(error.what, hint=error.hint, code="gateway.fault") from error
            self._keeper.settle()
        return {"relays": self._standings({*ids, *(each.digest for each in changes)})}

    def _parsed(self, lines: Sequence[str], objection: Callable[[Change], str]) -> list[Change]:
        changes = []
        for index, line in enumerate(lines):
            try:
                changes.append(change := Change.parse(line))
            except ValueError as error:
                raise GatewayError(str(error)[:200], where=f"changes[{index}]") from None
            why = objection(change)
            # The topic would refuse every message until then.
            if not why and _deleted_ms(change) > self._clock_ms() + LIVE_TOLERANCE_MS:
                why = "the deletion is dated ahead of this relay's clock"
            if why:
                raise GatewayError(why, where=change.subject.name, hint="nothing has changed")
        return changes

    def _reductions(self, changes: Sequence[Change]) -> list[Reduction]:
        if all(each.subject.kind is SubjectKind.TOKEN for each in changes):
            return []
        after, reductions = self._keeper.preview(changes)
        if len(after.namespaces) > TOPICS_MAX or len(after.patterns) > PATTERNS_MAX:
            raise GatewayError(
                f"a relay has at most {TOPICS_MAX:,} topics and {PATTERNS_MAX} patterns with "
                "settings of their own",
                hint="use wider patterns",
                code="gateway.conflict",
            )
        return reductions

    def _standings(self, digests: set[bytes]) -> list[dict[str, str]]:
        waiting, names = self._book.state.saved.waiting, self._peer_names()
        own = "in force" if digests.isdisjoint(waiting) else "waits"
        own = own if digests <= self._book.state.digests else "lacks"
        found = [{"id": self._own_id, "name": self._keeper.file.name, "state": own, "why": ""}]
        keys = {x.key.hex() for x in self._book.state.listed if x.digest in digests}
        for peer, known in self._keeper.exchange.peers.copy().items():
            state, why = "lacks", known.obstacle
            if digests <= known.has:
                state = "in force" if digests.isdisjoint(known.waiting) else "waits"
            elif known.keys is not None and not keys.issubset(known.keys):
                why = "it does not list the signing key"
            text = peer_text(peer)
            found.append({"id": text, "name": names.get(text, ""), "state": state, "why": why})
        return found


def _undated(change: Change) -> Token:
    token = token_of(change.values[RECORD])
    life_ms = token.expires_ms and token.expires_ms - token.created_ms
    return replace(token, created_ms=0, expires_ms=life_ms)


def _deleted_ms(change: Change) -> int:
    if change.subject.kind is SubjectKind.TOKEN:
        return 0
    cut_offs = (each["untilMs"] for each in change.values.get(CUT_OFFS, ()))
    return int(max([change.values.get(DELETED, 0), *cut_offs]))
