"""What a running node takes over of a changed file."""

from pathlib import Path

import pytest

from luxrelay.node.config.loading import NodeConfig, parse_config
from luxrelay.node.lifecycle.reload import ConfigChanges, changes_between

TEXT = """
[node]
data_dir = "data"
[store]
ttl_ms = 60000
[limits]
sender_messages_per_s = 10
[[namespace]]
content_topic = "/chat/1/room"
"""


def parse(text: str) -> NodeConfig:
    """Parse a text as if it stood in /etc/relay.toml."""
    return parse_config(text, source="relay.toml", base=Path("/etc"))


@pytest.mark.parametrize(
    ("old", "new", "changes"),
    [
        ("", "", ConfigChanges((), ())),
        ("per_s = 10", "per_s = 20", ConfigChanges(("limits",), ())),
        ("[store]", 'log_level = "debug"\n[store]', ConfigChanges(("log_level",), ())),
        ("[store]", 'log_levels = ["net=debug"]\n[store]', ConfigChanges(("log_levels",), ())),
        ("ttl_ms = 60000", "ttl_ms = 70000", ConfigChanges((), ("ttl_ms",))),
        ("/room", "/hall", ConfigChanges(("topics",), ())),
        (
            'room"',
            f'room"\npolicy_hash = "{"ab" * 32}"',
            ConfigChanges(("topics",), ()),
        ),
        ('room"', 'room"\nquota_bytes = 7', ConfigChanges(("topics",), ())),
        ('room"', 'room"\nthin_ratio = 7', ConfigChanges(("topics",), ())),
        (
            'room"',
            f'room"\nquota_bytes = 7\npolicy_hash = "{"ab" * 32}"',
            ConfigChanges(("topics",), ()),
        ),
        (
            "per_s = 10",
            'per_s = 20\n[http]\nlisten = "127.0.0.1:1"',
            ConfigChanges(("limits",), ("http_listen",)),
        ),
    ],
)
def test_what_is_taken_over_and_what_needs_a_restart(
    old: str, new: str, changes: ConfigChanges
) -> None:
    """Rates, log levels and topics; everything else stays as it was until a restart."""
    assert old in TEXT
    assert changes_between(parse(TEXT), parse(TEXT.replace(old, new) if old else TEXT)) == changes
