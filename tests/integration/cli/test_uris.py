"""No URI becomes a local folder: each option of each command, each key, and the library."""

import argparse
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from luxrelay.archive.tables.folder import open_folder, writing
from luxrelay.base.os.files import uri_fault
from luxrelay.channel.runtime.sqlite import SqlitePersistence
from luxrelay.cli.archive.arguments import archive_root
from luxrelay.cli.main import build_parser, main
from luxrelay.cli.options.arguments import local_path
from luxrelay.errors import LocalError
from luxrelay.node.config.settings import KEYS
from luxrelay.node.store import RelayStore
from luxrelay.spark.source.segment_files import write_segments
from luxrelay.spark.source.segments import SegmentOptions

pytestmark = pytest.mark.regression
URIS = (
    "s3a://bucket/x",
    "S3://bucket",
    "hdfs:///x",
    "file:/x",
    "abfss://a@b/c",
    " gs://b",
    "s3://",
)


@pytest.fixture(autouse=True)
def _nothing_is_made(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    yield
    assert not [each for each in tmp_path.iterdir() if each.is_dir()]


def places(parser: argparse.ArgumentParser, words: list[str]) -> Iterator[list[str]]:
    """Yield what stands before each argument that names a file or folder."""
    before: list[str] = []
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, inner in action.choices.items():
                yield from places(inner, [*words, name])
        elif action.type in {Path, local_path, archive_root} or action.metavar in {
            "FOLDER",
            "PATH",
        }:
            yield [*words, *(action.option_strings[:1] or before)]
        if not action.option_strings:
            before.append("x")


def test_each_option_of_each_command_refuses_one_by_name(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Before anything is read, written or told to a relay."""
    found = list(places(build_parser(), []))
    assert ["archive", "ingest", "--out"] in found
    assert ["store", "import", "x"] in found
    for words in found:
        at_s3 = words[0] == "archive" and words[-1] == "--out"
        for scheme in ("gs", "hdfs", "file", *(() if at_s3 else ("s3", "s3a"))):
            with pytest.raises(SystemExit) as ended:
                main([*words, f"{scheme}://bucket/x"])
            assert ended.value.code == 2
            assert f"the URI scheme '{scheme}' is not supported" in capsys.readouterr().err, words


@pytest.mark.parametrize(
    "root", ["s3://", "s3://B/x", "s3://bucket//x", "s3://bucket/../x", "s3://a:b@bucket/x"]
)
def test_an_s3_root_that_is_none_is_refused(root: str, capsys: pytest.CaptureFixture[str]) -> None:
    """By the commands with Spark before it starts, and by those without."""
    for words in (["ingest"], ["query", "--sql", "SELECT 1"], ["name", "--topic", "/a/1/b"]):
        assert main(["archive", *words, "--out", root]) == 1
        assert "not a bucket with a prefix" in capsys.readouterr().err


def test_each_key_of_the_configuration_refuses_one(capsys: pytest.CaptureFixture[str]) -> None:
    """A data folder on an object store was a local one too."""
    Path("relay.toml").write_text(f'[node]\ndata_dir = "{URIS[0]}"\n')
    assert main(["node", "check", "--config", "relay.toml"]) == 1
    assert "no URI" in "".join(capsys.readouterr())
    assert not [key.name for key in KEYS if key.unit == "path" and not key.check(URIS[0])]


@pytest.mark.parametrize(
    "call",
    [
        lambda uri: writing(Path(uri)).__enter__(),
        lambda uri: open_folder(Path(uri)),
        lambda uri: write_segments(Path(uri), [], prefix="a"),
        lambda uri: SegmentOptions.parse({"path": uri}),
        lambda uri: RelayStore.open(Path(uri), now_ms=1_700_000_000_000),
        SqlitePersistence,
    ],
    ids=["ingest", "query", "export", "source", "store", "channel"],
)
def test_the_library_refuses_one(call: Callable[[str], object]) -> None:
    """Also when `Path` has taken a slash out of it."""
    for uri in URIS:
        with pytest.raises(LocalError, match="the URI scheme"):
            call(uri)


@pytest.mark.parametrize("path", ["archive", "/mnt/s3a:/x", "run-12:30", "a/b:/c", "-", "."])
def test_a_colon_alone_makes_none(path: str) -> None:
    """Only a first part that is a scheme does."""
    assert not uri_fault(path)
