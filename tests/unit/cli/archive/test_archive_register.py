"""archive register, as far as it needs no Spark."""

import shutil

import pytest
from archives import archive_of

from luxrelay.archive.rows.schema import TABLES
from luxrelay.cli.main import main
from luxrelay.sync.messages import WireMessage
from luxrelay.testing import message_line


@pytest.fixture
def archive(tmp_path):
    (one,) = message_line(1)
    header = one.header
    message = WireMessage(
        header=header.encode(),
        blob=one.blob,
        received_at=header.timestamp,
        expires_at=header.timestamp,
    )
    return archive_of(tmp_path / "it's; ${x}", [message])


def test_the_statements_are_printed_with_the_path_as_text(archive, capsys):
    assert (
        main(["archive", "register", "--out", str(archive), "--schema", "a.b", "--print-sql"]) == 0
    )

    schema, *tables, records, view = capsys.readouterr().out.splitlines()
    assert records.startswith("CREATE OR REPLACE VIEW `a`.`b`.records AS SELECT")
    assert schema == "CREATE SCHEMA IF NOT EXISTS `a`.`b`;"
    assert tables == [
        f"CREATE TABLE IF NOT EXISTS `a`.`b`.`{table.name}` USING delta "
        f"LOCATION '{archive.parent}/it\\u0027s\\u003b \\u0024{{x}}/{table.name}';"
        for table in TABLES
    ]
    assert "FROM `a`.`b`.messages m LEFT JOIN `a`.`b`.topics t" in view


def test_tables_that_an_older_archive_lacks_are_left_out(archive, capsys):
    shutil.rmtree(archive / "people")

    assert main(["archive", "register", "--out", str(archive), "--print-sql"]) == 0

    printed = capsys.readouterr().out
    assert "`luxrelay`.`messages`" in printed
    assert "people" not in printed


@pytest.mark.parametrize("schema", ["", "a b", "a`; DROP SCHEMA x", "a.b.c"])
def test_a_wrong_name_is_refused_before_spark_starts(archive, capsys, schema):
    assert main(["archive", "register", "--out", str(archive), "--schema", schema]) != 0

    assert "no name of a schema" in capsys.readouterr().err
