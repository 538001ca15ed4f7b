"""Checks that an application and the archive do not disturb each other in one Spark session."""

from unittest.mock import patch

from deltalake import DeltaTable

from luxrelay.archive.rows.schema import PEOPLE
from luxrelay.archive.tables import commits
from luxrelay.archive.tables.commits import inserting, merge, running

TXN = "spark.databricks.delta.write.txn"
UPSERT = f"WHEN MATCHED THEN UPDATE SET name = s.name WHEN NOT MATCHED THEN {inserting(PEOPLE)}"


def check_isolation(spark, folder):
    """Append twice in the midst of a merge; then let the application have its own identifier."""
    out, theirs, execute = folder / "shared", str(folder / "theirs"), commits.execute
    spark.range(1).count()  # Delta adds settings of its own at the first query
    settings = spark.conf.getAll

    def beside_appends(*arguments, **frames):
        assert not (changed := spark.conf.getAll.items() ^ settings.items()), changed
        for _ in range(2):
            spark.range(1).write.format("delta").save(theirs, mode="append")
        execute(*arguments, **frames)

    def add(name, txn=None):
        with running(spark, out, "name", create=True) as run:
            row = run.spark.sql(f"SELECT X'01' AS sender_address, '{name}' AS name, 1L AS named_at")
            merge(row, run.folder, PEOPLE, [], UPSERT, txn=txn)
            zone = run.spark.conf.get("spark.sql.session.timeZone")
        assert zone == spark.conf.get("spark.sql.session.timeZone")
        assert DeltaTable(out / "people").to_pyarrow_dataset().to_table()["name"].to_pylist() == [
            name
        ]

    with patch.object(commits, "execute", beside_appends):
        add("ann", commits.Txn("app", 1))
    assert DeltaTable(theirs).count() == 2

    changed = {
        f"{TXN}AppId": "app",
        f"{TXN}Version": "1",
        "spark.sql.session.timeZone": "Asia/Tokyo",
    }
    try:
        for name, value in changed.items():
            spark.conf.set(name, value)
        add("bob")
    finally:
        for name in changed:
            spark.conf.set(name, settings[name]) if name in settings else spark.conf.unset(name)
