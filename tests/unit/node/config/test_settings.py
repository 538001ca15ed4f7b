"""Each setting of a relay is declared once, and the declaration is what the relay uses."""

import re
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest

import luxrelay
from luxrelay.base.settings.field import settings_of
from luxrelay.base.settings.load import REPEATED
from luxrelay.base.settings.template import toml_value
from luxrelay.errors import ConfigError
from luxrelay.node.config.loading import parse_config
from luxrelay.node.config.settings import KEYS
from luxrelay.node.lifecycle.reload import changes_between
from luxrelay.node.parts.peering import diversity_of, gossip_params_of, net_config_of
from luxrelay.node.parts.serving import pages_of, serving_of
from luxrelay.node.parts.store import store_config_of

COMPONENTS = {
    "net": net_config_of,
    "router": gossip_params_of,
    "diversity": diversity_of,
    "store": store_config_of,
    "sync": serving_of,
    "fairness": lambda config: serving_of(config).fairness,
    "pages": pages_of,
    "gateway": lambda config: config.gateway,
    "sds": lambda config: config.channel.sds_config,
    "pacing": lambda config: config.channel.rate_limit_config,
    "segments": lambda config: config.channel.segmentation_config,
}
LEAST_ABOVE_ZERO = {"store.max_storage_bytes": 2**20, "node.memory_bytes_max": 2**26}


def parse(line=""):
    return parse_config(f'node.data_dir = "d"\n{line}', source="relay.toml", base=Path("/etc"))


def changed(setting):
    """Return a line that changes a number or a switch; None for other settings."""
    value = setting.default
    if setting.section in REPEATED:
        return None
    if isinstance(value, bool):
        return f"{setting.key} = {toml_value(not value)}"
    if isinstance(value, int):
        least = LEAST_ABOVE_ZERO.get(setting.key, 0)
        return f"{setting.key} = {max(value + 1, least) if value < setting.high else value - 1}"
    return None


def test_every_key_is_declared_once_and_can_be_set():
    declared = Counter(
        key
        for path in Path(luxrelay.__file__).parent.rglob("*.py")
        if path.parent.name != "settings"
        for key in re.findall(r'\bkey="(\w+\.\w+)"', path.read_text("utf-8"))
    )

    assert declared == Counter(each.key for each in KEYS)


def test_descriptions_are_sentences_without_decision_ids():
    for each in KEYS:
        assert each.description.endswith("."), each.key
        assert not re.search(r"\b[CGHJPS][0-9]{1,3}\b", each.description), each.key


@pytest.mark.parametrize("name", COMPONENTS)
def test_a_component_gets_its_own_default_and_what_the_file_says(name):
    build = COMPONENTS[name]
    # The store has the defaults of the open network.
    default = build(parse("gossip.open = true" * (name == "store")))
    for field, setting in settings_of(type(default)).items():
        assert getattr(default, field) == setting.field_default, setting.key
        if line := changed(setting):
            assert getattr(build(parse(line)), field) != setting.field_default, setting.key


def test_a_configuration_changed_in_python_reaches_the_components():
    config = parse()
    limits = replace(config.sync_limits, publisher_silent_ms=250)

    assert serving_of(replace(config, sync_limits=limits)).publisher_silent_s == 0.25
    assert store_config_of(replace(config, ttl_ms=5_000)).cold_store_ttl_ms == 5_000


@pytest.mark.slow
def test_a_reload_applies_the_settings_that_are_declared_reloadable():
    default = parse()
    for setting in KEYS:
        if line := changed(setting):
            changes = changes_between(default, parse(line))
            assert bool(changes.taken) is setting.reloadable, setting.key
            assert bool(changes.refused) is not setting.reloadable, setting.key


def test_a_validator_key_with_an_odd_number_of_digits_is_an_error_of_the_file():
    with pytest.raises(ConfigError, match="is no public key field") as caught:
        parse('[gossip]\nvalidators = ["abcde"]')

    assert caught.value.where == "relay.toml:3 [gossip] validators"
