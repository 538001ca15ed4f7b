"""A table that forgets its oldest entry is an `OrderedDict` (P101).

A plain dict finds its first entry by walking over every place that it has deleted, so forgetting
from the front costs the size of the table for each entry. No count of calls shows that.
"""

import re
from pathlib import Path

SRC = Path(__file__).resolve().parents[2] / "src" / "luxrelay"


def plain_queues(text: str) -> set[str]:
    """Return the attributes that are declared as dicts and asked for their first entry."""
    asked = set(re.findall(r"next\(iter\(self\.(\w+)", text))
    return asked & set(re.findall(r"self\.(\w+): dict\[", text))


def test_the_pattern_is_found() -> None:
    """The search finds a dict, and leaves an ordered one alone."""
    text = "self._a: dict[int, int] = {}\ndel self._a[next(iter(self._a))]"

    assert plain_queues(text) == {"_a"}
    assert not plain_queues(text.replace("dict[", "OrderedDict["))


def test_no_plain_dict_is_a_queue() -> None:
    """No module takes the oldest entry of a plain dict that it keeps."""
    found = {
        str(path.relative_to(SRC)): plain_queues(path.read_text()) for path in SRC.rglob("*.py")
    }

    assert not {path: names for path, names in found.items() if names}
