"""Retention by topic and by prefix in the configuration."""

import pytest

from luxrelay.bus import topic_namespace
from luxrelay.errors import ConfigError
from luxrelay.node.config.loading import load_config
from luxrelay.node.parts.store import store_config_of

TOPICS = """
[[namespace]]
content_topic = "/jobs/1/mail"
queue_groups = ["mailers"]
ttl_ms = "90d"
[[namespace]]
content_topic = "/jobs/1/render"
[[namespace]]
content_topic = "/jobs/2/render"
[[namespace]]
content_topic = "/chat/1/room"
"""


def loaded(folder, text):
    (path := folder / "relay.toml").write_text(f'[node]\ndata_dir = "data"\n{TOPICS}{text}')
    return store_config_of(load_config(path))


def test_the_topic_comes_before_the_longest_prefix(tmp_path):
    rules = '[[retention]]\nprefix = "/jobs/"\nttl_ms = "1h"\n'
    rules += '[[retention]]\nprefix = "/jobs/1/"\nttl_ms = "2h"\nquota_bytes = "1MiB"\n'
    config = loaded(tmp_path, rules)
    names = list(
        map(topic_namespace, ("/jobs/1/mail", "/jobs/1/render", "/jobs/2/render", "/chat/1/room"))
    )
    assert [config.ttl_ms_of(each) // 60_000 for each in names] == [90 * 24 * 60, 120, 60, 10_080]
    assert config.namespace_quotas == dict.fromkeys(names[:2], 2**20)
    assert (config.queues, config.retention_window_ms) == ({names[0]}, config.ttl_ms_of(names[0]))


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ('[[retention]]\nprefix = "/jobs/*"', "no content_topic"),
        ("[[retention]]\nttl_ms = 5000", "prefix is missing"),
        ("ttl_ms = 60", "below a second"),
        ('queue_groups = ["two words"]', "queue_groups"),
        ('queue_groups = ["g"]\nthin_ratio = 2', "cannot be a queue"),
    ],
)
def test_mistakes_are_named(tmp_path, text, words):
    with pytest.raises(ConfigError, match=words):
        loaded(tmp_path, text)


def test_a_prefix_applies_to_the_topics_of_a_pattern_and_a_listed_topic_keeps_its_own(tmp_path):
    text = '[[namespace]]\npattern = "**"\nttl_ms = "100d"\n'
    config = loaded(tmp_path, text + '[[retention]]\nprefix = "/alarms/"\nttl_ms = "1h"\n')
    names = "/fleet/1", "/alarms/1", "/chat/1/room"
    hours = [config.settings_of(topic_namespace(x), x).ttl_ms // 3_600_000 for x in names]
    assert hours == [2400, 1, 2400]
    assert config.retention_window_ms == 2400 * 3_600_000


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ('pattern = "/fleet/device-*"', "whole part"),
        (
            'pattern = "/fleet/*"\ncontent_topic = "/a"',
            "only compress, keep_latest, packs, ttl_ms, quota_bytes and",
        ),
        ('pattern = "/fleet/*"\npolicy_file = "a"', "a table of its own"),
        ('pattern = "/fleet/*"\nttl_ms = 60', "below a second"),
        ('pattern = "/fleet/*"\n[[namespace]]\npattern = "/fleet/*"', "listed twice"),
        ('pattern = "/fleet/*"\n[[retention]]\nprefix = "/cars/"', "no content_topic"),
        ("\n[[namespace]]\n".join(f'pattern = "/{n}/*"' for n in range(257)), "more than 256"),
    ],
    ids=lambda value: value[:30],
)
def test_mistakes_in_patterns_are_named(tmp_path, text, words):
    with pytest.raises(ConfigError, match=words):
        loaded(tmp_path, f"[[namespace]]\n{text}")


@pytest.mark.parametrize(
    ("pattern", "others", "hours"),
    [
        ('ttl_ms = "5h"', '[store]\nttl_ms = "1h"', 5),
        ('ttl_ms = "5h"', '[store]\nttl_ms = "9h"', 9),
        ('ttl_ms = "5h"', '[[retention]]\nprefix = "/"\nttl_ms = "1h"', 5),
        ('ttl_ms = "5h"', '[[retention]]\nprefix = "/"\nttl_ms = "7h"', 7),
        ('ttl_ms = "5h"', '[[retention]]\nprefix = "/jobs/1/"\nttl_ms = "1h"', 1),
        ('ttl_ms = "100d"', "", 2400),
    ],
)
def test_a_table_without_a_time_to_live_inherits_a_longer_one(tmp_path, pattern, others, hours):
    config = loaded(tmp_path, f'[[namespace]]\npattern = "/jobs/**"\n{pattern}\n{others}')
    assert config.ttl_ms_of(topic_namespace("/jobs/1/render")) == hours * 3_600_000
    assert config.ttl_ms_of(topic_namespace("/jobs/1/mail")) == 90 * 86_400_000


def test_a_star_in_a_prefix_is_warned_of(tmp_path):
    rules = '[[retention]]\nprefix = "/fleet/"\n[[retention]]\nprefix = "/fleet/1/*"\n'
    loaded(tmp_path, f'[[namespace]]\npattern = "/fleet/**"\n{rules}')
    (warning,) = (x for x in load_config(tmp_path / "relay.toml").warnings if "retention" in x)
    assert "takes no wildcard, so '/fleet/1/*'" in warning
