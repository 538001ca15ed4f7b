"""Ingest fetches later policy versions from its relay, and rejects no message for lack of one."""

import pytest
from tests.integration.validity.test_policy_spread import FIRST, Relay

from luxrelay.archive import ingest
from luxrelay.archive.rows.schema import MESSAGES, REJECTS
from luxrelay.archive.tables.delta import all_rows
from luxrelay.archive.tables.folder import open_folder
from luxrelay.errors import ArchiveError
from luxrelay.spark.rows.rules import ArchiveRules
from luxrelay.testing.cases.policy_sync import version

pytestmark = [pytest.mark.spark, pytest.mark.slow, pytest.mark.usefixtures("open_relays")]


@pytest.mark.long
def test_a_missing_version_fails_the_batch_and_the_next_run_archives_it(spark, new_node, tmp_path):
    """The relay has skipped version 2. Once the archive is given that one, it fetches the third."""
    relay, third, out = Relay(new_node("relay")), version(3), tmp_path / "archive"
    relay.node.stop()
    relay.node.policy += "\n" + third.encode().hex()
    relay.start()
    assert relay.send(5, third).stored

    def run(*documents):
        rules = ArchiveRules.of(documents, network="test")
        ingest(spark, relays=[relay.at.sync], out=out, rules=rules, derived=False)

    def counts():
        return [len(list(all_rows(open_folder(out), table))) for table in (MESSAGES, REJECTS)]

    with pytest.raises(ArchiveError, match="gave no valid version 2"):
        run(FIRST)
    assert counts() == [0, 0]

    run(FIRST, version(2))
    assert counts() == [1, 0]
