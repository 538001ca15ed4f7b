"""`report`: one HTML page about a run, complete in itself.

The page makes no request: style and charts are inside. It is made from plain values, so that a
run without Spark can be reported too; a section without data is left out.
"""

import html
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby, islice
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

from luxrelay.archive.query.chart_data import Chart, OutageSpan, Series
from luxrelay.base.os.files import write_whole
from luxrelay.base.os.installation import install_command
from luxrelay.base.parsing.text import clean
from luxrelay.base.times import period_text
from luxrelay.bus import Code

if TYPE_CHECKING:
    from luxrelay.archive.upkeep.completeness import ArchiveGap, AuditReport
    from luxrelay.archive.upkeep.day_audit import DayAudit

ROWS_SHOWN: Final = 50
"""Rows of a table before it is cut."""
_REASON_CHARS: Final = 200
_LABEL_CHARS: Final = 300
_WORD_CHARS: Final = 24
"""Longer words, such as ids, may break anywhere."""
_NARROW_COLUMNS: Final = 3
"""On a phone, a table with more columns shows each row as a list."""
_COUNTED: Final = "The audit counts signed messages; a pack of records is one."

Tone = Literal["plain", "good", "bad"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Tile:
    """One number at the top of the page."""

    label: str
    """What it counts."""
    value: str
    """The number as it is shown, with its unit."""
    note: str = ""
    """A few words below."""
    tone: Tone = "plain"
    """``good`` and ``bad`` colour the number."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportTable:
    """A table of text."""

    title: str
    """The heading above the table."""
    head: tuple[str, ...]
    """Column titles."""
    rows: tuple[tuple[str, ...], ...]
    """Cells; those that begin with a digit are set to the right."""
    note: str = ""
    """The text below the table."""
    labels: Mapping[str, str] = field(default_factory=dict, hash=False)
    """Names that are shown above ids of the first column."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunReport:
    """The data that the archive's HTML report shows."""

    title: str
    """Title of the page."""
    summary: str
    """One or two sentences: what was run, and how it ended."""
    tiles: tuple[Tile, ...] = ()
    """Numbers at the top."""
    throughput: tuple[Series, ...] = ()
    """Records per second over time."""
    latencies_ms: Sequence[float] = ()
    """Time from signing to storing, one value for each message and relay."""
    stored: tuple[Series, ...] = ()
    """Messages stored over time, one line a relay."""
    outages: tuple[OutageSpan, ...] = ()
    """When a relay was down."""
    audit: AuditReport | None = None
    """The archive's audit."""
    tables: tuple[ReportTable, ...] = ()
    """Further tables, at the end."""
    namespace_labels: Mapping[str, str] = field(default_factory=dict, hash=False)
    """Names of the audit's namespaces, by id as hex."""


def report(run: RunReport, *, out: Path) -> Path:
    """Write the page about ``run`` to ``out``, atomically, and return its path."""
    page = render(run)
    out.parent.mkdir(parents=True, exist_ok=True)
    write_whole(out, page.encode(), mode=0o644)
    return out


def render(run: RunReport) -> str:
    """Return the page about ``run``; where matplotlib is not installed it says so, in one line."""
    sections = [
        *_chart_sections(run),
        *_audit_sections(run),
        *(_section(table.title, _table(table)) for table in run.tables),
    ]
    body = "\n".join(part for part in sections if part)
    title = html.escape(run.title)
    return (
        '<!doctype html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        f"<title>{title}</title>\n<style>{_STYLE}</style>\n</head>\n<body>\n<main>\n"
        f"<header><h1>{title}</h1><p>{html.escape(run.summary)}</p></header>\n"
        f"{_tiles(run.tiles)}\n{body}\n</main>\n</body>\n</html>\n"
    )


def audit_tables(audit: AuditReport) -> list[ReportTable]:
    """Return an audit as tables: its findings, its relays, and what is missing."""
    tables = [
        ReportTable(
            title="Archive audit",
            head=("Check", "Found", "Verdict"),
            rows=tuple(_findings(audit)),
            note=_COUNTED + " Not all entries are listed." * audit.cut,
        )
    ]
    if audit.messages_by_relay:
        rows = tuple(
            (relay, _count(count), _share(count, audit.rows))
            for relay, count in audit.messages_by_relay.items()
        )
        tables.append(
            ReportTable(
                title="Copies by relay", head=("Relay", "Messages served", "Of all"), rows=rows
            )
        )
    if audit.gaps:
        known = any(gap.topic or gap.evicted for gap in audit.gaps)

        def explained(gap: ArchiveGap) -> tuple[str, str]:
            return clean(gap.topic or "", _LABEL_CHARS), "yes" if gap.evicted else ""

        missing = tuple(
            (
                gap.namespace.hex(),
                _count(gap.first),
                _count(gap.last),
                ", ".join(gap.held_by) or ("" if audit.compared else "no relay was asked"),
                _codes(gap.rejected),
                *(explained(gap) if known else ()),
            )
            for gap in audit.gaps
        )
        tables.append(
            ReportTable(
                title="Missing sequences",
                head=(
                    "Lane",
                    "First",
                    "Last",
                    "Possibly still available from",
                    "Rejected there",
                    *(("Topic", "Evicted") if known else ()),
                ),
                rows=missing,
                note="Where rows were rejected, relays served data that is not a valid message.",
            )
        )
    if audit.late_starts:
        tables.append(
            ReportTable(
                title="Lanes that begin above 1",
                head=("Lane", "First"),
                rows=tuple((x.namespace.hex(), _count(x.last + 1)) for x in audit.late_starts),
                note="No relay has had a lower sequence. A relay may be catching up, or the key"
                " may have published elsewhere.",
            )
        )
    if audit.behind:
        ahead = tuple(
            (each.namespace.hex(), _count(each.archived), _count(each.head), _codes(each.rejected))
            for each in audit.behind
        )
        tables.append(
            ReportTable(
                title="Still to be read",
                head=("Lane", "Archived up to", "Relays have up to", "Rejected there"),
                rows=ahead,
            )
        )
    return [*tables, *_day_tables(audit)]


def _day_tables(audit: AuditReport) -> Iterable[ReportTable]:
    """Yield the days, the newest first and equal neighbours in one row, and their losses."""
    rows = []
    for (state, reason), group in groupby(reversed(audit.days), lambda x: (x.state, x.reason)):
        days = [*group]
        verdict = "closed with losses" if state == "lost" else state
        late = _count(sum(each.late for each in days))
        rows.append((_days_text(days), verdict, late, clean(reason, _REASON_CHARS)))
    if rows:
        head = "Day (UTC)", "State", "Late messages", "Reason"
        yield ReportTable(title="Days", head=head, rows=tuple(rows))
    losses = tuple(
        (
            period_text(loss.since_ms, loss.until_ms),
            *(clean(text, _LABEL_CHARS) for text in (loss.source, loss.topic, loss.reason)),
            "accepted" if day.accepted else _verdict(good=False),
        )
        for day in reversed(audit.days)
        for loss in day.losses
    )
    if losses:
        columns = "Period", "Source", "Topic", "Cause", "Verdict"
        yield ReportTable(title="Possible losses that relays report", head=columns, rows=losses)
    yield from _seal_tables(audit)


def _seal_tables(audit: AuditReport) -> Iterable[ReportTable]:
    """Yield how the days compare with their seals, in the same order, and the differences."""
    rows = []
    newest_first = [*reversed(audit.days)]
    for (state, reason), group in groupby(newest_first, lambda x: (x.seals.state, x.seals.reason)):
        verdict = "no seal" if state == "none" else state
        rows.append((_days_text([*group]), verdict, clean(reason, _REASON_CHARS)))
    if rows:
        yield ReportTable(title="Seals", head=("Day (UTC)", "State", "Reason"), rows=tuple(rows))
    differences = [
        (
            str(day.day),
            each.topic.hex(),
            clean(each.signer, _LABEL_CHARS),
            each.sender.hex(),
            ", ".join(f"{a}" if a == b else f"{a} to {b}" for a, b in each.sequences),
            clean(each.cause or each.kind, _REASON_CHARS),
            "accepted" if each.accepted else _verdict(good=False),
        )
        for day in newest_first
        for each in day.seals.differences
    ]
    if differences:
        differences.sort(key=lambda row: row[-1] == "accepted")
        head = "Day (UTC)", "Topic", "Signer", "Sender", "Sequences", "Difference", "Verdict"
        yield ReportTable(title="Differences from seals", head=head, rows=tuple(differences))


def _days_text(days: Sequence[DayAudit]) -> str:
    return f"{days[-1].day} to {days[0].day}" if days[1:] else str(days[0].day)


def _findings(audit: AuditReport) -> Iterable[tuple[str, str, str]]:
    yield "Signed messages archived", _count(audit.rows), ""
    yield "Lanes", _count(len(audit.namespaces)), ""
    for copies, count in sorted(audit.messages_by_copies.items(), reverse=True):
        name = "relay" if copies == 1 else "relays"
        yield f"Messages served by {copies} {name}", _count(count), _share(count, audit.rows)
    for check, count in (
        ("Messages stored twice", audit.duplicates),
        ("Missing sequences", audit.missing),
    ):
        partial = audit.cut and not count
        yield check, _count(count), "not fully checked" if partial else _verdict(good=not count)
    away = "Away for so long that messages may have been missed"
    yield from ((away, period_text(*each), _verdict(good=False)) for each in audit.missed)
    yield from ((away, period_text(*each), "accepted") for each in audit.accepted_missed)
    if lost := sum(gap.last - gap.first + 1 for gap in audit.accepted_gaps):
        yield "Lost sequences", _count(lost), "accepted"
    differing = (str(each.day) for each in audit.days if each.seals.unaccepted)
    yield from (
        ("Day that differs from a seal", x, _verdict(good=False)) for x in islice(differing, 3)
    )
    if audit.unnamed is not None:
        yield "Topics without a name, which no pattern matches", _count(audit.unnamed), ""
    behind = "Lanes behind the relays"
    if audit.compared or audit.behind:
        yield behind, _count(len(audit.behind)), _verdict(good=not audit.behind)
    else:
        yield behind, "unknown", "not checked: no relay was asked"
    yield "Slots with more than one message", _count(audit.contested), ""
    yield "Rejected rows", _count(audit.rejected), "kept apart" if audit.rejected else ""
    for code, count in audit.rejected_by_code.items():
        yield f"… {_code_name(code)}", _count(count), f"code {code}"
    for topic, relay in audit.denied:
        yield f"Topic {clean(topic, _LABEL_CHARS)}", f"denied at {relay}", _verdict(good=False)
    for relay in audit.unreachable:
        yield f"Relay {relay}", "unreachable", _verdict(good=False)
    for relay in audit.unready:
        yield f"Relay {relay}", "not ready; see its /healthz", _verdict(good=False)


def _code_name(code: int) -> str:
    try:
        return Code(code).name.lower().replace("_", " ")
    except ValueError:
        return "unknown code"


def _codes(codes: Sequence[int]) -> str:
    return ", ".join(f"{_code_name(code)} ({code})" for code in codes)


def _verdict(*, good: bool) -> str:
    return "✓ none" if good else "✗ must be none"


def _count(value: int) -> str:
    return f"{value:,}"


def _share(part: int, whole: int) -> str:
    return f"{100 * part / whole:.1f} %" if whole else ""


def _stored_note(outages: Sequence[OutageSpan]) -> str:
    note = "Messages in each relay's store."
    if not outages:
        return note
    return f"{note} Shaded: while a relay was down."


def _audit_sections(run: RunReport) -> list[str]:
    if run.audit is None:
        return []
    tables = (replace(each, labels=run.namespace_labels) for each in audit_tables(run.audit))
    return [_section(table.title, _table(table)) for table in tables]


def _chart_sections(run: RunReport) -> list[str]:
    if not (run.throughput or len(run.latencies_ms) or run.stored):
        return []
    try:
        from luxrelay.archive.query.charts import distribution_chart, lines_chart  # noqa: PLC0415  extra
    except ImportError as error:
        if error.name != "matplotlib":
            raise
        note = "The charts are drawn where matplotlib is installed: "
        note += f"{install_command('luxrelay[plots]')}."
        return [_section("Charts", f'<p class="note">{html.escape(note)}</p>')]
    return [
        _chart_section(
            "Throughput",
            "Records per second over time.",
            lines_chart(run.throughput, label="records per second", filled=True)
            if run.throughput
            else None,
        ),
        _chart_section(
            "Latency",
            "From the sender's clock to the moment a relay had stored the message."
            f" {len(run.latencies_ms):,} copies: a message counts once for each relay.",
            distribution_chart(run.latencies_ms, label="copies") if len(run.latencies_ms) else None,
        ),
        _chart_section(
            "Stored messages",
            _stored_note(run.outages),
            lines_chart(run.stored, label="messages stored", outages=run.outages)
            if run.stored
            else None,
        ),
    ]


def _chart_section(title: str, note: str, chart: Chart | None) -> str:
    if chart is None:
        return ""
    figure = (
        f'<figure><div class="wide">{chart.wide}</div><div class="narrow">{chart.narrow}</div>'
        f"<figcaption>{html.escape(note)}</figcaption></figure>"
    )
    return _section(title, figure)


def _section(title: str, content: str) -> str:
    return f"<section><h2>{html.escape(title)}</h2>{content}</section>"


def _tiles(tiles: Sequence[Tile]) -> str:
    cells = "".join(
        f'<div class="tile {tile.tone}"><dt>{html.escape(tile.label)}</dt>'
        f"<dd>{html.escape(tile.value)}<small>{html.escape(tile.note)}</small></dd></div>"
        for tile in tiles
    )
    return f'<dl class="tiles">{cells}</dl>' if tiles else ""


def _table(table: ReportTable) -> str:
    numeric = [_is_numeric(row[place] for row in table.rows) for place in range(len(table.head))]
    head = "".join(
        f'<th scope="col"{_kind("", number)}>{html.escape(name)}</th>'
        for name, number in zip(table.head, numeric, strict=True)
    )
    rows = "".join(
        "<tr>"
        + "".join(
            _cell(cell, None if place else table.labels.get(cell), number, table.head[place])
            for place, (cell, number) in enumerate(zip(row, numeric, strict=True))
        )
        + "</tr>"
        for row in table.rows[:ROWS_SHOWN]
    )
    hidden = len(table.rows) - ROWS_SHOWN
    note = f"{hidden:,} more rows are not shown. " if hidden > 0 else ""
    note = (note + table.note).strip()
    foot = f'<p class="note">{html.escape(note)}</p>' if note else ""
    kind = ' class="stacked"' if len(table.head) > _NARROW_COLUMNS else ""
    return (
        f'<div class="scroll"><table{kind}><thead><tr>{head}</tr></thead>'
        f"<tbody>{rows}</tbody></table></div>{foot}"
    )


def _cell(text: str, label: str | None, numeric: bool, column: str) -> str:
    content = html.escape(text)
    if label is not None:
        # The id stays, since two names can look alike; bdi keeps a name's direction to itself.
        content = f"<bdi>{html.escape(clean(label, _LABEL_CHARS))}</bdi><small>{content}</small>"
    return f'<td data-column="{html.escape(column)}"{_kind(text, numeric)}>{content}</td>'


def _is_numeric(cells: Iterable[str]) -> bool:
    """Return True for a column of numbers, with or without a unit."""
    return all(re.fullmatch(r"[0-9][0-9,.]*( \S{1,3})?", cell) for cell in cells)


def _kind(cell: str, numeric: bool) -> str:
    name = "number" if numeric else {"✓": "good", "✗": "bad"}.get(cell[:1], "")
    if not name and any(len(word) > _WORD_CHARS for word in cell.split()):
        name = "long"
    elif not name and _is_numeric([cell]):
        name = "whole"
    return f' class="{name}"' if name else ""


_STYLE: Final = """
:root { color-scheme: light; --ink: #1d2733; --soft: #5b6875; --line: #dfe5eb;
  --good: #00734f; --bad: #b3261e; }
* { box-sizing: border-box; }
body { margin: 0; background: #f6f8fa; color: var(--ink);
  font: 16px/1.5 system-ui, -apple-system, "Segoe UI", Roboto, "Helvetica Neue", sans-serif; }
main { max-width: 1136px; margin: 0 auto; padding: 32px 24px 64px; }
h1 { font-size: 28px; line-height: 1.2; margin: 0 0 8px; letter-spacing: -0.01em; }
h2 { font-size: 18px; margin: 0 0 12px; }
header p { margin: 0; color: var(--soft); max-width: 70ch; }
.tiles { display: grid; grid-template-columns: repeat(auto-fit, minmax(158px, 1fr));
  gap: 12px; margin: 24px 0 0; }
.tile, section { background: #fff; border: 1px solid var(--line); border-radius: 10px; }
.tile { padding: 14px 16px; }
.tile dt { font-size: 13px; color: var(--soft); }
.tile dd { margin: 2px 0 0; font-size: 26px; font-weight: 650; line-height: 1.2;
  font-variant-numeric: tabular-nums; }
.tile small { display: block; font-size: 13px; font-weight: 400; color: var(--soft);
  margin-top: 4px; line-height: 1.35; }
.tile.good dd { color: var(--good); } .tile.bad dd { color: var(--bad); }
section { padding: 20px 24px; margin-top: 16px; }
figure { margin: 0; }
figcaption, .note { color: var(--soft); font-size: 14px; margin: 8px 0 0; }
svg { display: block; width: 100%; height: auto; }
svg * { stroke-linejoin: round; stroke-linecap: butt; }
svg text { font-family: inherit; }
.narrow { display: none; }
.scroll { overflow-x: auto; }
table { border-collapse: collapse; width: 100%; font-size: 15px; }
th { text-align: left; font-weight: 600; color: var(--soft); font-size: 13px; }
th, td { padding: 7px 16px 7px 0; border-bottom: 1px solid var(--line); vertical-align: top; }
td.long, td bdi { overflow-wrap: anywhere; }
td small { display: block; color: var(--soft); font-size: 12px; }
tbody tr:last-child td { border-bottom: 0; }
.number { text-align: right; font-variant-numeric: tabular-nums; white-space: nowrap;
  padding-right: 40px; }
td.good { color: var(--good); } td.bad { color: var(--bad); font-weight: 600; }
th, td.good, td.bad, td.whole { white-space: nowrap; }
@media (max-width: 640px) {
  main { padding: 20px 12px 40px; } section { padding: 16px 12px; } h1 { font-size: 23px; }
  .tiles { grid-template-columns: repeat(2, 1fr); gap: 8px; } .tile { padding: 12px; }
  .tile dd { font-size: 22px; } .wide { display: none; } .narrow { display: block; }
  table { font-size: 14px; } th, td, .number { padding-right: 10px; }
  th, th.number { white-space: normal; } tr > :last-child { padding-right: 0; }
  .stacked thead { display: none; }
  .stacked tr { display: block; padding: 7px 0; border-top: 1px solid var(--line); }
  .stacked td { display: flow-root; border: 0; padding: 1px 0; text-align: right; }
  .stacked td::before { content: attr(data-column); float: left; margin-right: 16px;
    color: var(--soft); font-weight: 400; }
  .stacked td:first-child { font-weight: 600; }
}
@media print { body { background: #fff; } section, .tile { break-inside: avoid; } }
"""
