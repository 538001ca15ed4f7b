"""The comparison with a page's output ignores what differs between runs, and nothing else."""

import pytest
from tests.integration.manual.output import ShownOutput, is_shown

BLOCK = """\
lane          at
────────────  ──
636133750b3d  1
of 127.0.0.1:9643, at 18:20:18 …
…
end
"""
PRINTED = "lane  at\n────  ──\n46fb23577331   1\nof 127.0.0.1:40123, at 07:00:01 UTC\na\nb\nend\n"


def test_ids_times_ports_and_widths_may_differ():
    assert is_shown(PRINTED, BLOCK)


@pytest.mark.parametrize(
    ("old", "new"),
    [("   1", "   2"), ("lane", "topic"), ("46fb23577331", "none"), ("end\n", "end\nmore\n")],
)
def test_a_word_a_count_or_a_further_line_may_not(old, new):
    assert not is_shown(PRINTED.replace(old, new), BLOCK)


def test_a_block_that_is_not_checked_fails():
    with pytest.raises(AssertionError, match="nothing has printed"), ShownOutput("README.md"):
        pass
