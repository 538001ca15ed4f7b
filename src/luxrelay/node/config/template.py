"""The file that ``luxrelay node init`` writes.

Defaults are commented out, so the file shows every key and pins only what the operator changes.
"""

from collections.abc import Sequence

from luxrelay.base.settings.load import REPEATED
from luxrelay.base.settings.template import commented_tables, toml_value
from luxrelay.bus.records.pack import NEWEST_FORMAT
from luxrelay.node.config.settings import KEYS, PROFILES


def commented_file(profile: str, topics: Sequence[str] = ()) -> str:
    """Return the text of a file for a profile that carries these content topics."""
    lines = [
        "# LuxRelay node. A line that begins with #: shows a key at its default; remove the #: to",
        "# change it. `luxrelay node check` reports invalid values with their line.",
    ]
    lines += commented_tables(
        (each for each in KEYS if each.section not in REPEATED),
        PROFILES[profile],
        {
            "node.data_dir": "data",
            "node.profile": profile,
            "node.packs": True,
            "node.pack_format": NEWEST_FORMAT,
        },
    )
    for topic in topics:
        lines += ["", "[[namespace]]", f"content_topic = {toml_value(topic)}"]
    if not topics:
        lines += [
            "",
            "# One table for each namespace that this node hosts.",
            "#: [[namespace]]",
            '#: content_topic = "/chat/1/room"',
            '# In its place, pattern = "/fleet/**" hosts every topic whose name matches.',
        ]
    return "\n".join(lines) + "\n"
