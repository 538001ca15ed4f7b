"""Writers take turns beside a standing ingest; pauses are calls, so no test waits."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from luxrelay.archive.tables.folder import _claiming, writing
from luxrelay.archive.tables.turns import WAIT_VARIABLE
from luxrelay.errors import ArchiveArgumentError, ArchiveError


def never(_: float) -> None:
    """Fail: nobody is to wait."""
    pytest.fail("it waited")


def test_a_writer_waits_for_the_end_of_a_batch(tmp_path: Path) -> None:
    """And the next batch does not wait for one who has had the turn."""
    with _claiming(tmp_path, "relays"), ExitStack() as batch:
        batch.enter_context(writing(tmp_path, pause=never))
        with writing(tmp_path, pause=lambda _: batch.close()):
            pass
        with writing(tmp_path, pause=never):
            pass


def test_the_next_batch_lets_a_waiter_go_first(tmp_path: Path) -> None:
    """Although the lock is free; a waiter that has died delays it once."""

    def die(_: float) -> None:
        raise KeyboardInterrupt

    pauses = list[float]()
    with _claiming(tmp_path, "segments"):
        with writing(tmp_path), pytest.raises(KeyboardInterrupt), writing(tmp_path, pause=die):
            pass
        for _ in range(2):
            with writing(tmp_path, pause=pauses.append):
                assert len(pauses) == 1


def test_a_wait_has_an_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The environment sets it."""
    pauses = list[float]()
    with _claiming(tmp_path, "relays"), writing(tmp_path):
        monkeypatch.setenv(WAIT_VARIABLE, "7")
        with pytest.raises(ArchiveError) as caught, writing(tmp_path, pause=pauses.append):
            pass
        monkeypatch.setenv(WAIT_VARIABLE, "soon")
        with pytest.raises(ArchiveArgumentError, match=WAIT_VARIABLE), writing(tmp_path):
            pass

    assert (caught.value.code, sum(pauses)) == ("archive.busy", 7)


def test_nobody_waits_once_the_service_has_ended(tmp_path: Path) -> None:
    """Its files stay, and mean nothing."""
    with _claiming(tmp_path, "relays"):
        pass
    with writing(tmp_path), pytest.raises(ArchiveError), writing(tmp_path, pause=never):
        pass


def test_a_checkpoint_has_one_service(tmp_path: Path) -> None:
    """Relays and segment files have one each."""
    with (
        _claiming(tmp_path, "relays"),
        _claiming(tmp_path, "segments"),
        pytest.raises(ArchiveError, match="another process"),
        _claiming(tmp_path, "relays"),
    ):
        pass


def test_a_foreign_folder_is_not_claimed(tmp_path: Path) -> None:
    """Nothing is written to it."""
    (tmp_path / "photo.jpg").touch()

    with pytest.raises(ArchiveError, match="not a LuxRelay"), _claiming(tmp_path, "relays"):
        pass

    assert [each.name for each in tmp_path.iterdir()] == ["photo.jpg"]
