"""A reader beside the writer sees the moment it opened, and changes nothing."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from rocksdict import Rdict

from luxrelay.bus import NamespaceId
from luxrelay.errors import StoreArgumentError, StoreError
from luxrelay.node.store import NamespaceQuery, RelayStore, RelayStoreConfig, layout, rocks
from luxrelay.node.store.durability.folder import MARKER
from luxrelay.node.store.durability.high_water import MARK
from luxrelay.node.store.maintenance.beside_writer import ATTEMPTS

Opener = Callable[..., RelayStore]
SMALL = RelayStoreConfig.small()


def look(path: Path, now: int) -> RelayStore:
    """Open for reading."""
    return RelayStore.open_read_only(path, SMALL, now_ms=now)


def picture(path: Path) -> dict[str, bytes]:
    """Return every file with its bytes, save the mark, which the writer makes by its clock."""
    files = [file for file in path.rglob("*") if file.is_file() and MARK not in file.name]
    return {str(file): file.read_bytes() for file in files}


def test_read_while_a_node_writes(
    forge: Any, open_store: Opener, tmp_path: Path, parent: Any, now: int
) -> None:
    """The reader has what was written when it opened, sound, and the writer goes on."""
    store = open_store()
    store.put_many([forge.message(seq) for seq in (1, 2, 3)], now)
    before = picture(tmp_path)
    with look(tmp_path / "store", now) as reader:
        assert picture(tmp_path) == before
        store.put_many([forge.message(4)], now)
        page = reader.query(NamespaceQuery(namespace_id=parent), now)

        assert [message.seq for message in page.messages] == [1, 2, 3]
        assert reader.verify() == []
        assert reader.stats().messages == 3
    store.put_many([forge.message(5)], now)
    with look(tmp_path / "store", now) as reader:
        assert reader.tree_root() == store.tree_root()
    assert store.verify() == []


@pytest.mark.parametrize(
    "change",
    [
        lambda store, message, now: store.put_many([message], now),
        lambda store, message, now: store.put([message], now),
        lambda store, _, now: store.expire(now),
        lambda store, _, __: store.skip_to(NamespaceId(bytes(20)), NamespaceId(bytes(20)), 1),
        lambda store, _, __: store.set_watermark(NamespaceId(bytes(20)), NamespaceId(bytes(20)), 1),
    ],
)
def test_a_reader_changes_nothing(
    forge: Any, open_store: Opener, tmp_path: Path, now: int, change: Callable[..., Any]
) -> None:
    """Every changing call is the caller's fault, and the folder stays as it was."""
    open_store().close()
    before = picture(tmp_path)
    with look(tmp_path / "store", now) as reader, pytest.raises(StoreArgumentError):
        change(reader, forge.message(1), now)

    assert picture(tmp_path) == before


@pytest.mark.parametrize("version", [layout.LAYOUT_VERSION - 1, layout.LAYOUT_VERSION + 1])
def test_refuse_to_read_another_layout(
    open_store: Opener, tmp_path: Path, now: int, version: int
) -> None:
    """An older layout is upgraded by a writer first; a newer one is not understood."""
    open_store().close()
    (tmp_path / "store" / MARKER).write_text(f"luxrelay store, layout {version}\n")

    with pytest.raises(StoreError) as caught:
        look(tmp_path / "store", now)
    assert caught.value.code == "store.version"


@pytest.mark.parametrize("make", [lambda _: None, Path.mkdir, Path.touch])
def test_refuse_to_read_what_is_no_store(
    tmp_path: Path, now: int, make: Callable[[Path], None]
) -> None:
    """Nothing, an empty folder and a file are foreign, and nothing is made."""
    make(tmp_path / "store")
    before = sorted(tmp_path.rglob("*"))
    with pytest.raises(StoreError) as caught:
        look(tmp_path / "store", now)

    assert caught.value.code == "store.foreign"
    assert sorted(tmp_path.rglob("*")) == before


def test_a_marker_that_says_nothing_is_foreign(
    open_store: Opener, tmp_path: Path, now: int
) -> None:
    """A reader does not guess."""
    open_store().close()
    (tmp_path / "store" / MARKER).write_text("somebody's")

    with pytest.raises(StoreError) as caught:
        look(tmp_path / "store", now)
    assert caught.value.code == "store.foreign"


@pytest.mark.parametrize("disturbed", [1, ATTEMPTS])
def test_a_writer_s_changes_are_not_taken_for_damage(
    *, forge, open_store, tmp_path, parent, now, monkeypatch, disturbed
):
    """The writer adds a table after the reader has listed them; it tries again, or says busy."""
    store, listed = open_store(cold_store_ttl_ms=3_600_000, slice_ms=1_000), []

    class Racing:
        def __call__(self, *arguments):
            return Rdict(*arguments)

        def list_cf(self, *arguments):
            listed.append(Rdict.list_cf(*arguments))
            if (seq := len(listed)) <= disturbed:
                store.put_many([forge.message(seq, at=now - 60_000 + 1_000 * seq)], now)
            return listed[-1]

    monkeypatch.setattr(rocks, "Rdict", Racing())
    if disturbed < ATTEMPTS:
        with look(tmp_path / "store", now) as reader:
            assert (reader.head(parent).latest_seq, len(listed)) == (1, 2)
    else:
        with pytest.raises(StoreError, match="no sign of damage") as caught:
            look(tmp_path / "store", now)
        assert caught.value.code == "store.locked"


def test_damage_is_still_called_damage(forge, open_store, tmp_path, now):
    """Nobody writes, so a missing file is missing."""
    with open_store() as store:
        store.put_many([forge.message(1)], now)
    max((tmp_path / "store").rglob("*.sst")).unlink()
    with pytest.raises(StoreError) as caught:
        look(tmp_path / "store", now)
    assert caught.value.code == "store.corrupt"
