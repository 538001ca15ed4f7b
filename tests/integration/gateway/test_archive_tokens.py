"""An archive notices that a new token denies topics which it has read; without a JVM."""

import json
from argparse import ArgumentParser
from pathlib import Path

import pytest

from luxrelay.archive.tables.commits import Run
from luxrelay.archive.tables.delta import prepare_tables
from luxrelay.archive.tables.folder import ArchiveFolder, Marker
from luxrelay.archive.upkeep.denied import TokenTopics, accept_denied, denied_topics
from luxrelay.archive.upkeep.refetching import Retried
from luxrelay.bus import topic_namespace
from luxrelay.cli.archive.ingest import _input_of, register_ingest
from luxrelay.errors import ArchiveError
from luxrelay.spark.source.relays.survey import survey_of

from .conftest import TTL_MS, now_ms
from .test_spark_tokens import PRIVATE, SHARED, relay, store, token_file  # noqa: F401

# ruff: noqa: F811  the fixture is imported
pytestmark = pytest.mark.slow
DENIED = (topic_namespace(PRIVATE),)


class Archive:
    """Each ingest is a new process, and does what follows its batches."""

    def __init__(self, path, stands):
        self.folder = ArchiveFolder(path, Marker(checkpoint="a", checkpoints=1))
        self.files = {each.grpc: token_file(each) for each in stands}
        prepare_tables(self.folder)

    def renew(self, stand, *topics):
        Path(self.files[stand.grpc]).write_text(stand.token("read", topics=topics))

    def ingest(self, *words, ago_ms=0):
        register_ingest((parser := ArgumentParser()).add_subparsers())
        for address, file in self.files.items():
            words += f"--relay={address}", f"--token-file={address}={file}"
        self.source = _input_of(parser.parse_args(["ingest", *words]))
        self.run = Run(None, self.folder, "ingest", now_ms() - ago_ms)
        self.source.record(self.run, Retried())
        return self.source.unserved()

    def audit(self, *, asks=False):
        options = self.source._checked
        return denied_topics(self.folder, options if asks else None, survey_of(options))


@pytest.fixture
def stand(relay):
    started = relay()
    for topic in (SHARED, PRIVATE):
        store([started], topic, [[1]])
    return started


@pytest.mark.parametrize("words", [(), ("--pattern=/*/1/*",)])
def test_a_topic_is_unserved_until_a_token_allows_it_again(stand, tmp_path, words):
    archive = Archive(tmp_path / "archive", [stand])
    assert (archive.ingest(*words), archive.audit(asks=True)) == ((), {})

    archive.renew(stand, SHARED)
    assert archive.audit(asks=True) == {PRIVATE: stand.grpc}
    assert archive.ingest(*words) == archive.ingest(*words) == DENIED
    assert archive.audit() == {PRIVATE: stand.grpc}
    assert PRIVATE not in (archive.folder.path / ".token-topics.json").read_text()

    archive.renew(stand, SHARED, PRIVATE)
    assert (archive.ingest(*words), archive.source.missed(), archive.audit()) == ((), None, {})


@pytest.mark.parametrize("way", ["--pattern=/freight/**", f"--namespaces=topic:{SHARED}", None])
def test_a_deliberate_narrowing_ends_it(stand, tmp_path, way):
    archive = Archive(tmp_path / "archive", [stand])
    archive.ingest()
    archive.renew(stand, SHARED)
    assert archive.ingest() == DENIED
    if way is None:
        accept_denied(archive.run, archive.audit())
    assert (archive.ingest(*filter(None, [way])), archive.audit(asks=True)) == ((), {})


def test_a_long_denial_is_a_missed_period(stand, tmp_path):
    archive = Archive(tmp_path / "archive", [stand])
    archive.ingest(ago_ms=100 * TTL_MS)
    archive.renew(stand, SHARED)
    archive.ingest()
    archive.renew(stand, SHARED, PRIVATE)
    assert archive.ingest() == ()
    since_ms, until_ms = missed = archive.source.missed()
    assert since_ms < now_ms() - 100 * TTL_MS < until_ms
    assert (archive.ingest(), archive.source.missed()) == ((), None)
    assert TokenTopics.read(archive.folder).missed == (missed,)


def test_only_the_relay_that_had_a_topic_counts_also_while_it_is_away(stand, relay, tmp_path):
    store([other := relay()], SHARED, [[1]])
    archive = Archive(tmp_path / "archive", [stand, other])
    archive.ingest()
    archive.renew(other, SHARED)
    assert archive.ingest() == ()

    archive.renew(stand, SHARED)
    assert archive.ingest() == DENIED
    Path(archive.files[stand.grpc]).write_text(other.token("read"))  # it cannot be read at all
    assert archive.ingest() == DENIED


def test_a_damaged_list_is_an_error(stand, tmp_path):
    archive = Archive(tmp_path / "archive", [stand])
    (archive.folder.path / ".token-topics.json").write_text(json.dumps({"relays": []}))
    with pytest.raises(ArchiveError, match="is damaged"):
        archive.ingest()
