"""Read the tables of a scenario into the dataclasses that declare its settings."""

from collections.abc import Mapping
from typing import Any

from luxrelay.base.settings.field import Setting, settings_of
from luxrelay.errors import ScenarioError


def read_table[T](kind: type[T], table: object, where: str) -> T:
    """Return the dataclass that a TOML table describes; what it does not name has its default.

    Args:
        kind: A dataclass whose fields were made with `setting`.
        table: The table.
        where: Its name, for messages.

    Raises:
        ScenarioError: it is no table, a key is unknown, or a value does not fit.

    """
    if not isinstance(table, Mapping):
        raise ScenarioError("expected a table", where=where)
    known = settings_of(kind)
    unknown = [name for name in table if name not in known]
    if unknown:
        raise ScenarioError(
            f"unknown key {unknown[0]!r}",
            where=where,
            hint=f"known are {', '.join(known)}",
        )
    return kind(
        **{name: _checked(known[name], value, f"{where}.{name}") for name, value in table.items()}
    )


def check_fields(value: object, where: str) -> None:
    """Refuse a dataclass whose fields are out of bounds, however it was made.

    Raises:
        ScenarioError: says which field and what fits.

    """
    for name, declared in settings_of(type(value)).items():
        _checked(declared, getattr(value, name), f"{where}.{name}")


def _checked(declared: Setting, value: object, place: str) -> Any:
    """Return a value of the field's type within its bounds."""
    default = declared.field_default
    if isinstance(default, bool):
        if isinstance(value, bool):
            return value
        raise ScenarioError("expected true or false", where=place)
    if isinstance(default, str):
        if isinstance(value, str):
            return value
        raise ScenarioError("expected text", where=place)
    kinds = (int,) if isinstance(default, int) else (int, float)
    low, high = declared.low, declared.high
    if isinstance(value, bool) or not isinstance(value, kinds) or not low <= value <= high:
        words = "a whole number" if isinstance(default, int) else "a number"
        raise ScenarioError(f"expected {words} from {low:g} to {high:g}", where=place)
    return type(default)(value)
