"""A search for a class's name finds one class."""

import re
from collections import defaultdict
from pathlib import Path

SOURCE = Path(__file__).resolve().parents[2] / "src" / "luxrelay"
CLASS = re.compile(r"^class ([A-Z]\w*)", re.MULTILINE)


def test_no_two_classes_share_a_name() -> None:
    """Exempt are classes private to a module, and generated ones."""
    modules = defaultdict(list)
    for path in SOURCE.rglob("*.py"):
        if "_pb2" not in path.name:
            for name in CLASS.findall(path.read_text(encoding="utf-8")):
                modules[name].append(str(path.relative_to(SOURCE)))

    assert "MsgHeader" in modules
    assert not {name: paths for name, paths in modules.items() if len(paths) > 1}
