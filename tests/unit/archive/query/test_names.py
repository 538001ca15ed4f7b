"""Names of topics and people, as a reader without Spark finds them."""

from pathlib import Path

import pyarrow.dataset as ds
from deltalake import DeltaTable

from luxrelay.archive.query.names import add_names
from luxrelay.archive.tables.folder import writing
from luxrelay.bus import topic_namespace

ALICE, BOB = b"a" * 20, b"b" * 20


def test_names_are_found_by_pyarrow_filters(tmp_path: Path) -> None:
    """By each column, also after a name was replaced."""
    with writing(tmp_path):
        pass
    add_names(tmp_path, topics=["/chat/1/a"], people={ALICE: "alice", BOB: "bob"})
    add_names(tmp_path, topics=["/chat/1/a", "/chat/1/b"], people={BOB: "robert"})

    def found(table: str, column: str, value: object, shown: str) -> list[object]:
        rows = (
            DeltaTable(tmp_path / table)
            .to_pyarrow_dataset()
            .to_table(filter=ds.field(column) == value)
        )
        return list(rows[shown].to_pylist())

    assert found("people", "sender_address", BOB, "name") == ["robert"]
    assert found("people", "name", "alice", "sender_address") == [ALICE]
    assert found("topics", "namespace_id", topic_namespace("/chat/1/b"), "topic") == ["/chat/1/b"]
    assert found("topics", "topic", "/chat/1/a", "topic") == ["/chat/1/a"]
