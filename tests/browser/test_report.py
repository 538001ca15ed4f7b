"""The page of a run, as the demonstration and `archive report` write it."""

from dataclasses import replace
from datetime import date

import pytest
from tests.unit.archive.query.test_reporting import AUDIT

from luxrelay.archive.query.reporting import ReportTable, RunReport, report
from luxrelay.archive.upkeep.day_audit import DayAudit
from luxrelay.cli.demo.archiving import audit_for_page
from luxrelay.cli.demo.rehearsal import percentile

pytestmark = [pytest.mark.browser, pytest.mark.slow]
# The words of up to 24 letters that are drawn on more than one line.
BROKEN = """[...document.querySelectorAll('td')].map(cell => cell.firstChild)
  .filter(node => node?.data).flatMap(node => [...node.data.matchAll(/[\\w,.]+/g)].filter(word => {
    const range = new Range();
    range.setStart(node, word.index);
    range.setEnd(node, word.index + word[0].length);
    return word[0].length <= 24 && range.getClientRects().length > 1;
  }).map(String))"""


def test_it_fits_a_phone_and_agrees_with_the_command(browser, tmp_path):
    latencies = list(range(10, 210, 10))
    table = ReportTable(
        title="Broken messages",
        head=("kind", "sent", "missed while offline", "with the code", "unheard"),
        rows=(("wrong namespace", "1,046", "1,046", "invalid_signature", "1,046"),),
    )
    today = DayAudit(day=date(2027, 1, 5), state="unknown")
    found = replace(AUDIT, messages_by_relay={"a:1": 1_046}, days=(today,))
    audit = audit_for_page(found, {"a:1": "relay-1", "c:1": "relay-3"})
    run = RunReport(title="A run", summary="", latencies_ms=latencies, audit=audit, tables=(table,))

    browser.open(report(run, out=tmp_path / "report.html").as_uri(), width=390, dark=False)

    cut = "[...document.querySelectorAll('html, .scroll')].some(x => x.scrollWidth > x.clientWidth)"
    assert not browser.evaluate(cut)
    assert browser.evaluate(BROKEN) == []
    p95 = f"95 % within {percentile(latencies, 0.95)} ms"
    text = browser.evaluate("document.body.textContent")
    assert p95 in text
    assert "relay-1" in text
    assert not [each for each in ("a:1", "c:1", "2027-01-05") if each in text]
    for width in (390, 1440):
        browser.shape(width, 900, dark=False)
        browser.picture(f"report-{width}")
