"""A restored folder is told from one that was only moved."""

import shutil
import time

import pytest

from luxrelay.node.store.durability import copies
from luxrelay.node.store.durability.copies import claim, is_copy


@pytest.mark.parametrize("over_the_old", [False, True])
def test_a_restored_folder_is_a_copy_and_a_renamed_one_is_not(tmp_path, over_the_old):
    (first := tmp_path / "first").mkdir()
    assert not is_copy(first)
    claim(first)
    (file,) = (folder := first.rename(tmp_path / "store")).iterdir()
    file.chmod(0o660)
    assert not is_copy(folder)
    time.sleep(0.02)  # a tick of the file system's clock
    with file.open():  # or the copy could get its inode
        backup = shutil.copytree(folder, tmp_path / "backup")
        claim(folder)
        if not over_the_old:
            shutil.rmtree(folder)
        shutil.copytree(backup, folder, dirs_exist_ok=True)
    assert is_copy(folder)
    claim(folder)
    assert not is_copy(folder)


@pytest.mark.parametrize("created", ["[1700000000, 5]", "[0, 0]", "None"])
def test_new_inode_numbers_make_no_copy(tmp_path, monkeypatch, created):
    """As under gVisor, which has an exact time of creation, a constant one or none."""
    inodes = map(str, range(9))
    is_exact = created.endswith("5]")
    monkeypatch.setattr(
        copies, "_identity", lambda _: copies._Identity(next(inodes), created, is_exact)
    )
    claim(tmp_path)
    assert not is_copy(tmp_path)

    (file,) = tmp_path.iterdir()
    identity, written_ns = file.read_text().split("\n")
    file.write_text(f"{identity}\n{int(written_ns) - 60 * 10**9}")  # restored a minute later
    assert is_copy(tmp_path) is not is_exact
