"""Notices that a new token denies topics which the archive has read.

A relay then just stops listing them, so the archive asks for each by name (`token_topics`). The
result is a file in the archive's folder, which the audit reads too. The file has only ids; the
names are in the table ``topics``, from which an erasure can remove them.

A topic stays denied until a token allows it again, the options no longer select it, or the operator
accepts the loss. If a relay may have forgotten whole lanes of it by the time that it is allowed
again, that period is *missed*, as if the archive had been away.
"""

import json
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from typing import Final, Self

from luxrelay.archive.query.names import note_topics
from luxrelay.archive.rows.schema import TOPICS
from luxrelay.archive.tables.commits import Run
from luxrelay.archive.tables.delta import rows_of
from luxrelay.archive.tables.folder import ArchiveFolder, reaching
from luxrelay.archive.tables.root import write_whole
from luxrelay.bus import topic_namespace
from luxrelay.errors import ArchiveError, SyncUnreachableError
from luxrelay.spark.source.ledger.facts import SKEW_MS
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.survey import Survey, Surveyor
from luxrelay.spark.source.relays.token_topics import relays_with_token, token_topics

_FILE: Final = ".token-topics.json"
_MISSED_MAX: Final = 100
"""Periods that are kept apart; beyond that, the two oldest become one."""


@dataclass(frozen=True, slots=True)
class TokenTopics:
    """The topics that an archive reads with tokens, by their ids in hex."""

    relays: Mapping[str, str] = field(default_factory=dict)
    """A relay that has listed each topic."""
    denied: Mapping[str, int] = field(default_factory=dict)
    """When each denied topic was last known to be allowed, in Unix milliseconds."""
    missed: tuple[tuple[int, int], ...] = ()
    checked_ms: int = 0

    @classmethod
    def read(cls, folder: ArchiveFolder) -> Self:
        """Return what the last ingest has saved; raises `ArchiveError` if that is unreadable."""
        with reaching(folder.path):
            try:
                value = json.loads((folder.path / _FILE).read_bytes())
                return cls(
                    {bytes.fromhex(x).hex(): str(y) for x, y in value["relays"].items()},
                    {bytes.fromhex(x).hex(): int(y) for x, y in value["denied"].items()},
                    tuple((int(since), int(until)) for since, until in value["missed"]),
                    int(value["checked_ms"]),
                )
            except FileNotFoundError:
                return cls()
            except (ValueError, TypeError, KeyError, AttributeError) as error:
                raise ArchiveError(
                    f"the list of topics that are read with tokens is damaged: {error!r}",
                    where=str(folder.path / _FILE),
                    hint="check that the tokens allow all topics, and delete the file",
                    code="archive.failed",
                ) from None

    def write(self, folder: ArchiveFolder) -> None:
        """Save it in an archive that is held for writing."""
        folder.require_lease()
        with reaching(folder.path, "written to"):
            write_whole(folder.path / _FILE, json.dumps(asdict(self)))

    def by_name(self, folder: ArchiveFolder) -> dict[str, str]:
        """Return `relays` by the topics' names, without those that were erased."""
        rows = rows_of(folder, TOPICS, [*map(bytes.fromhex, self.relays)])
        return {row["topic"]: self.relays[row["namespace_id"].hex()] for row in rows}


class TokenCheck:
    """Keeps the `TokenTopics` of an ingest current."""

    def __init__(self, surveyor: Surveyor) -> None:
        self._surveyor = surveyor
        self._allowed: dict[str, str] = {}
        self.denied: Collection[str] = ()
        """The ids of the topics that are denied, in hex."""
        self.missed: list[tuple[int, int]] = []
        """The periods that it has found since the caller last emptied the list."""

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self._surveyor,)  # without the tokens

    def check(self, run: Run) -> None:
        """Ask the relays, and save the result; nothing changes if none answers."""
        before = TokenTopics.read(run.folder)
        self.denied = before.denied
        if before.relays or relays_with_token(self._surveyor.options):
            with suppress(SyncUnreachableError):
                after = self._checked(run, before, self._surveyor.survey())
                after.write(run.folder)
                self.denied = after.denied

    def _checked(self, run: Run, before: TokenTopics, survey: Survey) -> TokenTopics:
        options = self._surveyor.options
        saved = {x: y for x, y in before.by_name(run.folder).items() if _is_selected(options, x)}
        kept, denying = token_topics(options, saved, survey, self._allowed, every=True)
        note_topics(run.folder, {topic_namespace(name): name for name in kept.keys() - saved})
        # A relay that is away has not said that it allows a topic again.
        still = (before.denied.keys() & _ids(kept)) - _listed(survey) - _ids(self._allowed)
        denied = {x: before.denied.get(x, before.checked_ms) for x in still | _ids(denying)}
        back = (before.denied.keys() & _ids(saved)) - denied.keys()
        periods = [(before.denied[x] - SKEW_MS, self._horizon_ms(x)) for x in back]
        missed = [*before.missed]
        if periods := [(since, until) for since, until in periods if since < until]:
            missed.append((min(x for x, _ in periods), max(y for _, y in periods)))
            self.missed.append(missed[-1])
        if len(missed) > _MISSED_MAX:
            missed[:2] = [(min(missed[0][0], missed[1][0]), max(missed[0][1], missed[1][1]))]
        relays = {topic_namespace(name).hex(): relay for name, relay in kept.items()}
        # For the same reason, the time stands still while a relay with a token is away.
        is_whole = not before.checked_ms or relays_with_token(options).isdisjoint(survey.down)
        checked_ms = run.now_ms if is_whole else before.checked_ms
        return TokenTopics(relays, denied, tuple(missed), checked_ms)

    def _horizon_ms(self, topic: str) -> int:
        """Return the time before which some relay may have forgotten lanes of a topic."""
        horizons = self._surveyor.horizons.values()
        return max((x.topics.get(bytes.fromhex(topic), x.horizon_ms) for x in horizons), default=0)


def denied_topics(
    folder: ArchiveFolder, options: SourceOptions | None, survey: Survey
) -> dict[str, str]:
    """Return the relay of each topic that the last ingest was denied, or that an audit is now."""
    saved = TokenTopics.read(folder)
    named = saved.by_name(folder)
    found = {x: relay for x, relay in named.items() if topic_namespace(x).hex() in saved.denied}
    if options is not None:
        listed = _listed(survey)  # an audit's survey may lack their names
        unlisted = {x: y for x, y in named.items() if topic_namespace(x).hex() not in listed}
        found |= token_topics(options, unlisted, survey, {}, every=True)[1]
    return dict(sorted(found.items()))


def accept_denied(run: Run, names: Iterable[str]) -> None:
    """Stop asking for some topics, until a relay lists them again."""
    saved, gone = TokenTopics.read(run.folder), _ids(names)
    relays = {x: relay for x, relay in saved.relays.items() if x not in gone}
    denied = {x: since_ms for x, since_ms in saved.denied.items() if x not in gone}
    replace(saved, relays=relays, denied=denied).write(run.folder)
    run.details["denied"] = sorted(gone)


def _listed(survey: Survey) -> set[str]:
    return {head.parent_id.hex() for heads in survey.heads.values() for head in heads}


def _ids(names: Iterable[str]) -> set[str]:
    return {topic_namespace(name).hex() for name in names}


def _is_selected(options: SourceOptions, name: str) -> bool:
    if options.scope:
        return topic_namespace(name).hex() in options.scope
    return not options.patterns or any(pattern.matches(name) for pattern in options.patterns)
