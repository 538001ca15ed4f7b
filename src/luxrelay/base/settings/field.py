'''Declare a setting on the dataclass field that uses it.

    dial_timeout_s: float = setting(
        10.0, key="gossip.dial_ms", unit="milliseconds", low=100, high=600_000, scale=SECONDS
    )
    """Timeout for dialling one address."""

The field's docstring is the description that users read in the template and the reference. The
range applies to values from a file; what the constructor accepts is up to the class.
'''

import ast
import inspect
import textwrap
from collections.abc import Collection, Mapping
from dataclasses import MISSING, dataclass, field, fields, replace
from enum import Enum
from fractions import Fraction
from functools import cache
from itertools import pairwise
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final, cast

from luxrelay.base.parsing.wire import from_hex
from luxrelay.base.settings.checks import Check, boolean, one_of, whole

REQUIRED: Final[Any] = MISSING
"""The default of a setting that the file must give."""
SECONDS: Final = Fraction(1000)
"""The scale of a field in seconds whose key is in milliseconds."""
MICROSECONDS: Final = Fraction(1, 1000)
"""The scale of a field in microseconds whose key is in milliseconds."""

_HIGH: Final = 10**12


@dataclass(frozen=True, slots=True, kw_only=True)
class Setting:
    """The declaration of one setting; `setting` describes the attributes."""

    field_default: Any
    key: str
    unit: str
    low: float
    high: float
    custom_check: Check | None
    scale: Fraction | None
    reloadable: bool
    declared_at: tuple[type, str] | None = None
    """The class and field whose docstring describes it; `settings_of` fills it in."""

    @property
    def section(self) -> str:
        """The TOML table of the key."""
        return self.key.partition(".")[0]

    @property
    def name(self) -> str:
        """The name of the key within its table."""
        return self.key.partition(".")[2]

    @property
    def description(self) -> str:
        """The docstring of the field, on one line."""
        assert self.declared_at is not None
        owner, name = self.declared_at
        return _field_docstrings(owner).get(name, "")

    @property
    def default(self) -> Any:
        """The default as it is written in a file; None if the key is required."""
        value = self.field_default
        if value is REQUIRED:
            return None
        if value is None:
            return "" if self.unit == "path" else 0
        if isinstance(value, Enum):
            return value.value
        if isinstance(value, bytes):
            return value.hex()
        if isinstance(value, Collection) and not isinstance(value, str):
            return list(value)
        return round(value * (self.scale or 1)) if isinstance(value, float) else value

    def check(self, value: Any) -> str | None:
        """Return what was expected if a value from a file is invalid, otherwise None."""
        if self.custom_check is not None:
            return self.custom_check(value)
        if isinstance(self.field_default, bool):
            return boolean(value)
        if isinstance(self.field_default, Enum):
            return one_of(*(member.value for member in type(self.field_default)))(value)
        return whole(int(self.low), int(self.high))(value)

    def convert(self, value: Any, base: Path) -> Any:
        """Return a valid value in the type and unit of the field; paths are relative to `base`."""
        default = self.field_default
        if self.unit == "path":
            if not value and default is not REQUIRED:
                return default
            return str(base / value) if isinstance(default, str) else base / value
        if default is None:
            return value or None
        if isinstance(default, bytes):
            return from_hex(value) if isinstance(value, str) else value
        if isinstance(default, Enum | tuple | frozenset):
            return type(default)(value)
        return value if self.scale is None else float(value / self.scale)


def setting[T](
    default: T,
    *,
    key: str = "",
    unit: str = "",
    low: float = 0,
    high: float = _HIGH,
    check: Check | None = None,
    scale: Fraction | None = None,
    reloadable: bool = False,
) -> T:
    """Return a dataclass field that a file can set.

    Args:
        default: The field's default, which also gives its type. A file writes None as 0 or "".
        key: ``section.name`` in a relay's file. Scenarios use the field's name and leave it out.
        unit: The unit in the file. It decides which suffixes are accepted, as in ``"30s"``.
        low: The smallest number that a file may give, in that unit.
        high: The largest.
        check: Validates text and lists; numbers, booleans and enumerations need none.
        scale: `SECONDS` or `MICROSECONDS` if the field's unit differs from the file's.
        reloadable: Whether a running relay applies a change on SIGHUP.

    """
    declared = Setting(
        field_default=default,
        key=key,
        unit=unit,
        low=low,
        high=high,
        custom_check=check,
        scale=scale,
        reloadable=reloadable,
    )
    return cast("T", _field(declared))


def setting_of(component: type, name: str, *, default: Any = MISSING) -> Any:
    """Return a field that holds a component's setting, in the unit of the file.

    Args:
        component: The dataclass that declares the setting.
        name: Its field there.
        default: Another spelling of the same default, such as 0 for None.

    """
    declared = settings_of(component)[name]
    if default is MISSING:
        plain = isinstance(declared.field_default, float | Enum)
        default = declared.default if plain else declared.field_default
    return _field(replace(declared, field_default=default, scale=None, custom_check=declared.check))


def settings_of(owner: type) -> Mapping[str, Setting]:
    """Return the settings of a dataclass by field name, in the order of the fields."""
    return _settings_of(owner)  # `cache` would hide the parameter's type from callers


@cache
def _settings_of(owner: type) -> Mapping[str, Setting]:
    found = {}
    for each in fields(owner):
        if declared := each.metadata.get(Setting):
            declared_at = declared.declared_at or (owner, each.name)
            found[each.name] = replace(declared, declared_at=declared_at)
    return MappingProxyType(found)


def arguments_for(owner: type, values: Mapping[str, Any], base: Path = Path()) -> dict[str, Any]:
    """Return the constructor arguments of a dataclass from values by key."""
    return {
        name: declared.convert(values[declared.key], base)
        for name, declared in settings_of(owner).items()
        if declared.key in values
    }


def values_in(*instances: object) -> dict[str, Any]:
    """Return the values of the settings that dataclass instances hold, by key."""
    return {
        declared.key: getattr(instance, name)
        for instance in instances
        for name, declared in settings_of(cast("type", type(instance))).items()
    }


def _field(declared: Setting) -> Any:
    default, metadata = declared.field_default, {Setting: declared}
    if isinstance(default, dict):
        return field(default_factory=default.copy, metadata=metadata)
    return field(default=default, metadata=metadata)


@cache
def _field_docstrings(owner: type) -> dict[str, str]:
    """Read them from the source, because Python discards them. Loading a valid file needs none."""
    try:
        definition = ast.parse(textwrap.dedent(inspect.getsource(owner))).body[0]
    except OSError:  # installed as bytecode only
        return {}
    assert isinstance(definition, ast.ClassDef)
    found = {}
    for pair in pairwise(definition.body):
        match pair:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(ast.Constant(str(text))):
                found[name] = " ".join(text.split())
    return found
