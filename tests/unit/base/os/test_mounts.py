"""Which file systems overwrite in place."""

import os

import pytest

from luxrelay.base.os import mounts


@pytest.mark.parametrize(("kind", "expected"), [("ext4", True), ("btrfs", False), (None, False)])
def test_only_a_known_file_system_overwrites_in_place(tmp_path, monkeypatch, kind, expected):
    device, table = tmp_path.stat().st_dev, tmp_path / "mountinfo"
    own = f"2 1 {os.major(device)}:{os.minor(device)} / /data rw shared:1 - {kind} /dev/a rw"
    if kind:
        table.write_text(f"1 0 4095:7 / / rw - ext4 /dev/b rw\n{own}\n")
    monkeypatch.setattr(mounts, "_MOUNTS", table)
    with (tmp_path / "file").open("w") as file:
        assert mounts.overwrites_in_place(file.fileno()) is expected
