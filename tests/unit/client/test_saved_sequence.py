"""The sender's mark of its last acknowledged sequence."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from luxrelay.client.state.saved_sequence import SavedSequence

LANE, OTHER = b"\x01" * 20, b"\x02" * 20


@pytest.fixture(autouse=True)
def _state(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def test_each_lane_and_network_has_its_own():
    """A sender that is not told its network shares the mark of all."""
    SavedSequence(LANE, "main").note(7)
    assert [SavedSequence(LANE, name).read() for name in ("main", "test", "")] == [7, 0, 7]
    assert SavedSequence(OTHER, "main").read() == 0
    SavedSequence(LANE, "").note(9)
    assert SavedSequence(LANE, "main").read() == 9


def test_writers_without_a_lock_never_lower_it(tmp_path):
    """And they leave one file."""

    def write(first):
        mark = SavedSequence(LANE, "main")
        for seq in range(first, 400, 4):
            mark.note(seq)
            assert mark.read() >= seq

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(write, range(1, 5)))
    SavedSequence(LANE, "main").note(400)
    assert [each.suffix for each in tmp_path.rglob("*") if each.is_file()] == [".400"]


def test_a_folder_that_cannot_be_written_warns_once(tmp_path, caplog):
    """Publishing goes on."""
    (tmp_path / "state").write_text("a file")
    mark = SavedSequence(LANE, "main")
    mark.note(1)
    mark.note(2)
    assert mark.read() == 0
    assert ["cannot be remembered" in each.message for each in caplog.records] == [True]
