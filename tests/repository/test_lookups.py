"""A file that cannot be looked at is never taken for an absent one."""

import ast
import errno
from pathlib import Path

import pytest

from luxrelay.base.os import fs

SRC = Path(__file__).resolve().parents[2] / "src/luxrelay"
SILENT = "exists", "is_dir", "is_file", "glob", "rglob"


def test_the_product_asks_pathlib_nothing_that_hides_errors():
    found = [
        f"{path.relative_to(SRC)}:{node.lineno}"
        for path in SRC.rglob("*.py")
        if "testing" not in path.relative_to(SRC).parts
        and any(f".{name}(" in path.read_text() for name in SILENT)
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call)
        and getattr(node.func, "attr", "") in SILENT
        and not node.keywords  # those of `os.DirEntry`, which raises
        and ast.unparse(node.func.value) not in {"fs", "os.path"}  # the second is chosen for that
    ]
    assert found == []


def test_only_what_is_not_there_is_absent(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(errno.EIO, "the disk fails")

    (file := tmp_path / "a.log").touch()
    assert (fs.is_file(file), fs.is_dir(file), fs.glob(tmp_path, "*.log")) == (True, False, [file])
    assert not any((fs.exists(file / "below"), fs.glob(file, "*"), fs.exists(tmp_path / "b")))
    with monkeypatch.context() as patch:
        patch.setattr(Path, "stat", fail)
        patch.setattr(Path, "iterdir", fail)
        for look in fs.exists, fs.is_dir, fs.is_file, lambda path: fs.glob(path, "*"):
            with pytest.raises(OSError, match="the disk fails"):
                look(tmp_path)
