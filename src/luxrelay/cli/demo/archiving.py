"""The demo's last step: Spark archives every relay into Delta, and the result is audited.

Spark is an extra; without it the demonstration ends before this leg, and says how to get it.
"""

import importlib.util
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

from luxrelay.base.os.installation import install_command
from luxrelay.cli.demo.outcome import ArchiveOutcome
from luxrelay.cli.process.output import ProgressDisplay

if TYPE_CHECKING:
    from luxrelay.archive.upkeep.completeness import AuditReport

PACKAGES: Final = ("pyspark", "deltalake", "pyarrow", "pandas", "matplotlib")
"""What the extra ``archive`` brings."""


@dataclass(frozen=True, slots=True)
class ArchivingAct:
    """The archive's summary and its audit; both are None if no archive was made."""

    outcome: ArchiveOutcome | None
    """The result of the archiving, which goes into report.json."""
    audit: AuditReport | None
    """The result of the audit, which the report's page shows."""
    hint: str = ""
    """Why it was not made, and how to get it."""


def missing_extra() -> str:
    """Return what to do for an archive when the extra is not installed; empty when it is."""
    missing = [name for name in PACKAGES if importlib.util.find_spec(name) is None]
    if not missing:
        return ""
    return (
        f"not made: its extra is not installed (there is no {', '.join(missing)}); "
        f"{install_command('luxrelay[archive]')}, then python -m luxrelay.archive.jars"
    )


def require_java() -> None:
    """Return when Spark will find a Java.

    Raises:
        ArchiveError: there is none that it can run on.

    """
    from luxrelay.archive.java import find_java  # noqa: PLC0415  with the extra only

    find_java()


def archive(names: Mapping[str, str], out: Path, progress: ProgressDisplay) -> ArchivingAct:
    """Read the relays, whose names are given by address, into ``out/archive`` and audit it.

    Raises:
        ArchiveError: Spark is not to be had, or ended with an error.

    """
    from luxrelay.archive import ArchiveSession, audit, ingest  # noqa: PLC0415  with the extra only
    from luxrelay.archive.session import SessionConfig  # noqa: PLC0415  with the extra only

    folder = out / "archive"
    addresses = list(names)
    with ArchiveSession(SessionConfig(log_file=out / "spark.log", shows_warnings=False)) as session:
        ingest(
            session,
            relays=addresses,
            out=folder,
            progress=lambda batch: progress.update(f"archived a batch of {batch.rows:,} rows"),
            derived=False,  # `luxrelay archive report` makes the other tables when it is asked
        )
        progress.step("auditing the archive")
        found = audit(session, out=folder, relays=addresses)
    return ArchivingAct(
        ArchiveOutcome(
            rows=found.rows,
            rejected=found.rejected,
            duplicates=found.duplicates,
            gaps=len(found.gaps) + len(found.behind),
            copies=found.copies,
        ),
        audit_for_page(found, names),
    )


def audit_for_page(found: AuditReport, names: Mapping[str, str]) -> AuditReport:
    """Return an audit that names the relays as the rest of the page does, and has no days.

    A day is judged and sealed only after its end, which the run does not wait for.
    """
    by_name = {names.get(x, x): count for x, count in found.messages_by_relay.items()}
    gaps = (replace(x, held_by=tuple(names.get(y, y) for y in x.held_by)) for x in found.gaps)
    return replace(
        found,
        days=(),
        gaps=tuple(gaps),
        messages_by_relay=dict(sorted(by_name.items())),
        unreachable=tuple(names.get(x, x) for x in found.unreachable),
    )
