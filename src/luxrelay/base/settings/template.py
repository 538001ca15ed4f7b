"""Render settings as commented TOML."""

import json
import textwrap
from collections.abc import Iterable, Iterator, Mapping
from itertools import groupby
from typing import Any, Final

from luxrelay.base.settings.field import Setting

_WIDTH: Final = 96


def commented_tables(
    settings: Iterable[Setting], defaults: Mapping[str, Any], chosen: Mapping[str, Any]
) -> Iterator[str]:
    """Yield the lines of tables in which every key stands commented out at its default.

    Args:
        settings: The keys, grouped by section.
        defaults: Defaults that replace the declared ones, by key.
        chosen: Values that are written without the comment sign, by key.

    """
    for section, members in groupby(settings, lambda each: each.section):
        yield from ("", f"[{section}]")
        for each in members:
            unit = f" Unit: {each.unit}." if each.unit else ""
            yield from (f"# {line}" for line in textwrap.wrap(describe(each) + unit, _WIDTH))
            if each.key in chosen:
                yield f"{each.name} = {toml_value(chosen[each.key])}"
            else:
                yield f"#: {each.name} = {toml_value(defaults.get(each.key, each.default))}"


def describe(setting: Setting) -> str:
    """Return the description of a setting, and whether it changes without a restart."""
    return setting.description + (" Reloaded on SIGHUP." if setting.reloadable else "")


def toml_value(value: Any) -> str:
    """Return a string, list, number or boolean as TOML."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, list):
        return "[" + ", ".join(toml_value(entry) for entry in value) + "]"
    if isinstance(value, str):
        # TOML's basic strings take JSON's escapes, except its surrogate pairs.
        parts = (each if ord(each) > 0xFFFF else json.dumps(each)[1:-1] for each in value)
        return f'"{"".join(parts)}"'
    return str(value)
