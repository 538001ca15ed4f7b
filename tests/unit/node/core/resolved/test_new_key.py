"""Whose saved table a relay continues when its id differs from the table's."""

import pytest

from luxrelay.node.core.resolved.book import ResolvedBook
from luxrelay.node.core.resolved.new_key import with_key
from luxrelay.node.core.resolved.values import MarkSource

OLD, PEER, NEW = map(MarkSource, ("old", "peer", "new"))
BEGAN_MS, NOW_MS = 10**12, 10**12 + 60_000


@pytest.fixture
def saved():
    book = ResolvedBook(OLD, None, BEGAN_MS)
    book.follow({PEER}, {"peer": PEER}, BEGAN_MS)
    restarted = ResolvedBook(OLD, book.seal(book.draft(BEGAN_MS), {}, None), BEGAN_MS)
    restarted.restored(BEGAN_MS + 1)
    return restarted.seal(restarted.draft(BEGAN_MS + 1), {}, None)


def test_a_new_key_keeps_the_records_and_the_losses(saved):
    table = ResolvedBook(NEW, with_key(saved, NEW, {"peer"}), NOW_MS).table

    assert (table.since_ms, table.rows.keys()) == (BEGAN_MS, {NEW, PEER})
    assert table.losses[NEW] == saved.losses[OLD]


@pytest.mark.parametrize(("own", "cluster"), [(NEW, {"old", "peer"}), (PEER, set())])
def test_the_table_of_another_relay_begins_again(saved, own, cluster):
    assert ResolvedBook(own, with_key(saved, own, cluster), NOW_MS).table.since_ms == NOW_MS
