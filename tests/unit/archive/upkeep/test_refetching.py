"""What of reading gaps again needs no Spark; the rest is in tests/integration/archive."""

from dataclasses import replace

from luxrelay.archive.upkeep.refetching import offered
from luxrelay.spark.source.offsets import Span
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.survey import survey_of

N = b"n" * 20
OPTIONS = SourceOptions(relays=("a:1", "b:1", "c:1"))


def test_a_gap_is_asked_of_relays_that_have_it_whole_and_have_not_served_it_invalid(
    forge, memory_relays, absent_of
):
    """So a gap that nobody can fill starts no job; a relay that is down is not counted as empty."""
    messages = [forge(N, seq) for seq in (3, 4, 5, 7, 8)]
    messages[2] = replace(messages[2], blob=b"")
    memory_relays.put("a:1", *messages)
    memory_relays.put("b:1", messages[0])
    memory_relays.down.add("c:1")
    folder = absent_of(rejected=[(N, 3, 1005)])

    found = offered(OPTIONS, survey_of(OPTIONS), folder, [Span(N, 1, 6), Span(N, 8, 2**60)])

    assert found == {"a:1": [Span(N, 4, 4), Span(N, 8, 8)], "b:1": [Span(N, 3, 3)]}
