"""A folder beyond ASCII is spelled alike by Java and Python, or refused."""

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from luxrelay.archive.tables.commits import running
from luxrelay.errors import ArchiveArgumentError

CHILD = """
import os
from luxrelay.archive.locale import jvm_locale
with jvm_locale():
    print(os.environ["LC_ALL"])
print(os.environ["LC_ALL"])
"""


@pytest.mark.slow
def test_a_jvm_of_ours_gets_utf_8_under_the_c_locale() -> None:
    """Only while it starts."""
    environ = os.environ | {"LC_ALL": "C"}
    said = subprocess.check_output([sys.executable, "-c", CHILD], env=environ, text=True)
    assert said.split() == ["C.UTF-8", "C"]


def test_another_jvm_under_the_c_locale_is_refused(tmp_path: Path) -> None:
    """Before anything is written."""
    spark: Any = SimpleNamespace(sql=lambda _: SimpleNamespace(collect=lambda: [["ASCII"]]))
    with (
        pytest.raises(ArchiveArgumentError, match="locale"),
        running(spark, tmp_path / "Räume", "ingest", create=True),
    ):
        pass
    assert not list(tmp_path.iterdir())
