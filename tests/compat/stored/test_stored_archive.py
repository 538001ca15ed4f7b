"""Each release's archive is read without Java, and left as it is."""

import hashlib
import json
from pathlib import Path

import pytest

from luxrelay.archive.query.store_query import StoreQueryService

QUERY = ("archive", "query", "--out", "archive", "--json")


@pytest.fixture(autouse=True)
def _read_only_without_java(stored, monkeypatch):
    def contents():
        files = filter(Path.is_file, (stored.folder / "archive").rglob("*"))
        return {path: hashlib.sha256(path.read_bytes()).digest() for path in files}

    monkeypatch.setenv("PATH", "")
    monkeypatch.delenv("JAVA_HOME", raising=False)
    before = contents()
    yield
    assert contents() == before


def test_every_message_is_read(stored, cli):
    """With the bytes that the relay had."""
    messages = json.loads(cli(*QUERY, "--from-ms", 0))["messages"]

    assert sorted((each["header"], each["blob"]) for each in messages) == sorted(
        (each["header"], each["blob"]) for each in stored.messages
    )


def as_released(messages, page):
    """Return messages without the fields that later releases have added."""
    return [{name: each[name] for name in page["rest"][0]} for each in messages]


def test_a_kept_cursor_gives_the_same_page(stored, cli):
    """By sender, by namespace and by time; with the same states and proofs."""
    assert len(stored.expected["pages"]) == 3
    for page in stored.expected["pages"]:
        printed = cli(*QUERY, *page["flags"], "--cursor", page["cursor"], "--proof")
        assert as_released(json.loads(printed)["messages"], page) == page["rest"] != []


@pytest.mark.parametrize("stored", ["482efbd"], indirect=True)
def test_a_kept_cursor_holds_at_the_query_port(stored):
    """The first release gave the same cursors there as on the command line."""
    page = stored.expected["pages"][0]
    question = {"sender": page["flags"][1], "cursor": page["cursor"], "proof": "true"}
    found = StoreQueryService("archive").answer(question)["messages"]

    assert as_released(found, page) == page["rest"]


@pytest.mark.usefixtures("stored")
@pytest.mark.parametrize(
    "statement",
    [
        "SELECT seq, finality FROM messages WHERE finality > 0 ORDER BY seq",
        """WITH m AS (SELECT * FROM messages WHERE finality > 0)
        SELECT m.seq, m.finality FROM m JOIN chat USING (content_id) ORDER BY m.seq""",
    ],
)
def test_sql_sees_finality(cli, statement):
    """One release kept it in the column, the other in a table."""
    rows = json.loads(cli(*QUERY, "--sql", statement))

    assert [(row["seq"], row["finality"]) for row in rows] == [(1, 3), (2, 3), (3, 2)]


def test_the_archive_is_restored(stored, cli):
    """Into a store that then exports the same messages."""
    done = json.loads(
        cli("archive", "restore", "--out", "archive", "--store", "new/store", "--json")
    )
    lines = [json.loads(line) for line in cli("store", "export", "new").splitlines()]

    assert (done["stored"], done["whole"]) == (14, True)
    assert [(each["header"], each["blob"]) for each in lines] == [
        (each["header"], each["blob"]) for each in stored.messages
    ]
