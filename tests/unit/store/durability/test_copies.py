"""A restored folder is told from one that was only moved."""

import shutil

import pytest

from luxrelay.store.durability.copies import claim, is_copy


@pytest.mark.parametrize("over_the_old", [False, True])
def test_a_restored_folder_is_a_copy_and_a_renamed_one_is_not(tmp_path, over_the_old):
    (first := tmp_path / "first").mkdir()
    assert not is_copy(first)
    claim(first)
    (file,) = (folder := first.rename(tmp_path / "store")).iterdir()
    file.chmod(0o660)
    assert not is_copy(folder)
    with file.open():  # or a copy could get its inode within one tick of the file system's clock
        backup = shutil.copytree(folder, tmp_path / "backup")
        claim(folder)
        if not over_the_old:
            shutil.rmtree(folder)
        shutil.copytree(backup, folder, dirs_exist_ok=True)
    assert is_copy(folder)
    claim(folder)
    assert not is_copy(folder)
