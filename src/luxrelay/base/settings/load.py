"""Read the sections of a TOML file, validate their values, and locate every problem.

A value comes from the environment, else the file, else the profile, else the setting's default.
`Document` substitutes the default for an invalid value and continues, so that one pass finds every
problem; `Document.settle` raises the first.

    LUXRELAY_STORE_TTL_MS=7d           [store] ttl_ms, as a number or a duration
    LUXRELAY_GOSSIP_PEERS=a,b          a list, separated by commas

A variable with a section's prefix but no such key, or one that nearly matches a key, is an error.
Other ``LUXRELAY_`` variables give a warning, except those of our tools and of Kubernetes.
"""

import re
import tomllib
from collections.abc import Iterable, Mapping, Sequence
from difflib import get_close_matches
from typing import Any, Final

from luxrelay.base.settings.field import Setting
from luxrelay.base.settings.units import QUANTITIES
from luxrelay.errors import ConfigError

REPEATED: Final = ("namespace", "retention")
"""The sections that are lists of tables; no variable sets their keys."""
ENVIRONMENT_PREFIX: Final = "LUXRELAY_"
"""The prefix of environment variables; section and key follow in capitals."""
PROBLEMS_MAX: Final = 100
"""Most problems that one reading reports."""


_NEAR: Final = 0.9
"""Similarity from which a variable counts as a misspelt key."""
_TOOLS: Final = re.compile(
    r"LUXRELAY_(?:TOKEN|KEY_PASSPHRASE|JARS|FILE_BYTES|KILLS|KILL_ROUNDS|RESTARTS|SCREENSHOTS"
    r"|COMPAT|SPEEDUPS|CA_FILE"
    r"|TEST_CLOCK|CHANNEL_(?:CHUNKS|KILLS|MESSAGES)|(?:ADVERSARY|API|ARCHIVE|BENCH|CHAOS|DAMAGE|HOSTILE|INTEROP|NET|SIM|SOAK)_[A-Z0-9_]+)"
)
"""Variables of commands, tests and measurements; none is a key's."""
_ORCHESTRATOR: Final = re.compile(
    r"LUXRELAY_(?:\w+_)?(?:SERVICE_HOST|SERVICE_PORT\w*|PORT(?:_\d+_(?:TCP|UDP)\w*)?)"
)
"""The variables that Kubernetes sets in every container for a service called luxrelay."""


class Document:
    """The sections of one file and the problems found in them."""

    def __init__(
        self,
        text: str,
        source: str,
        environ: Mapping[str, str] | None = None,
        *,
        settings: Sequence[Setting],
        profiles: Mapping[str, Mapping[str, Any]],
    ) -> None:
        """Read the text.

        Args:
            text: TOML.
            source: Name of the file, for messages.
            environ: Variables that override the file.
            settings: The keys that the file may have.
            profiles: The defaults that each value of ``node.profile`` changes, by key.

        Raises:
            ConfigError: it is not TOML.

        """
        self._text = text.splitlines()
        self._source = source
        self._settings = settings
        self.problems: list[ConfigError] = []
        """Every problem found so far, `PROBLEMS_MAX` at most."""
        try:
            self._tables = tomllib.loads(text)
        except tomllib.TOMLDecodeError as error:
            raise ConfigError(f"not TOML: {error}", where=source) from error
        except RecursionError as error:
            raise ConfigError("unsupported TOML: nested too deeply", where=source) from error
        except ValueError as error:  # Python reads no number of over 4,300 digits, no 30 February
            raise ConfigError(f"unsupported TOML: {error}"[:200], where=source) from error
        self.unknown: list[str] = []
        """Warnings about ``LUXRELAY_`` variables that name no key."""
        self._refuse_unknown()
        self._overrides = self._from_environment(environ or {})
        self._profile = self._chosen_profile(profiles)

    def settle(self) -> None:
        """Raise the first problem, if there is one.

        Raises:
            ConfigError: the first; its hint says how many more there are.

        """
        if not self.problems:
            return
        first, others = self.problems[0], len(self.problems) - 1
        if not others:
            raise first
        more = f"{others} more; `luxrelay node check` lists them"
        hint = f"{first.hint}; {more}" if first.hint else more
        raise ConfigError(first.what, where=first.where, hint=hint) from first

    def report(self, problem: ConfigError) -> None:
        """Record a problem."""
        if len(self.problems) < PROBLEMS_MAX:
            self.problems.append(problem)

    def section(self, section: str) -> dict[str, Any]:
        """Return the checked values of a section by ``section.name``."""
        table = self._tables.get(section, {})
        if not isinstance(table, dict):
            self.report(
                ConfigError(
                    f"{section} must be a table",
                    where=self.top(section),
                    hint=f"write [{section}]",
                )
            )
            table = {}
        return self._checked(section, table)

    def tables(self, section: str, maximum: int) -> list[dict[str, Any]]:
        """Return the checked values of each of a section's tables, ``maximum`` at most."""
        found = self._tables.get(section, [])
        if not isinstance(found, list) or not all(isinstance(table, dict) for table in found):
            problem = f"{section} must be a list of tables"
            hint = f"write [[{section}]] once for each"
            self.report(ConfigError(problem, where=self.top(section), hint=hint))
            return []
        if len(found) > maximum:
            problem = f"more than {maximum} {section}s"
            self.report(ConfigError(problem, where=self.top(section)))
            return []
        return [self._checked(section, table, index) for index, table in enumerate(found)]

    def sets(self, key: str) -> bool:
        """Whether the file or the environment gives a value for ``section.name``."""
        section, _, name = key.partition(".")
        table = self._tables.get(section)
        return (section, name) in self._overrides or (isinstance(table, dict) and name in table)

    def where(self, section: str, name: str = "", occurrence: int = 0) -> str:
        """Return ``source:line [section] name``; the variable where one overrides the file."""
        if (section, name) in self._overrides:
            return f"the environment, {variable(section, name)}"
        current, seen = "", -1
        label = f"[{section}] {name}".rstrip()
        for number, line in enumerate(self._text, start=1):
            header = re.match(r"\s*(\[+)\s*([A-Za-z0-9_.-]+)\s*\]+", line)
            if header is not None:
                current = header[2]
                if current == section:
                    seen += 1
                if current == section and not name and seen == occurrence:
                    return f"{self._source}:{number} {label}"
            elif current == section and seen == occurrence:
                key = re.match(r"\s*([A-Za-z0-9_-]+)\s*=", line)
                if key is not None and key[1] == name:
                    return f"{self._source}:{number} {label}"
        return f"{self._source} {label}"

    def top(self, name: str) -> str:
        """Return where a top-level name stands."""
        for number, line in enumerate(self._text, start=1):
            if re.match(rf"\s*(\[+\s*)?{re.escape(name)}\b", line):
                return f"{self._source}:{number}"
        return self._source

    def _checked(
        self, section: str, table: Mapping[str, Any], occurrence: int = 0
    ) -> dict[str, Any]:
        settings = {
            setting.name: setting for setting in self._settings if setting.section == section
        }
        for name in table:
            if name not in settings:
                where = self.where(section, name, occurrence)
                self.report(
                    ConfigError(f"unknown key {name!r}", where=where, hint=_nearest(name, settings))
                )
        return {each.key: self._value(each, table, occurrence) for each in settings.values()}

    def _value(self, setting: Setting, table: Mapping[str, Any], occurrence: int) -> Any:
        """Return the value of a key; its line is looked for only when there is a problem in it."""
        place = (setting.section, setting.name)
        default = self._profile.get(setting.key, setting.default)
        value = self._overrides.get(place, table.get(setting.name, default))
        if value is None:
            where = self.where(*place, occurrence)
            self.report(
                ConfigError(f"{setting.name} is missing", where=where, hint=setting.description)
            )
            return ""
        quantity = QUANTITIES.get(setting.unit)
        number = quantity.parse(value) if quantity and isinstance(value, str) else None
        expected = setting.check(value if number is None else number)
        if expected is None:
            return value if number is None else number
        problem = f"{setting.name} = {value!r} does not fit"
        if number is not None:
            problem += f": it is {number:,} {setting.unit}"
        elif quantity and isinstance(value, str):
            expected += f", or {quantity.forms}"
        where = self.where(*place, occurrence)
        self.report(ConfigError(problem, where=where, hint=f"expected {expected}"))
        return "" if default is None else default

    def _chosen_profile(self, profiles: Mapping[str, Mapping[str, Any]]) -> Mapping[str, Any]:
        node = self._tables.get("node", {})
        named = node.get("profile", "") if isinstance(node, dict) else ""
        chosen = self._overrides.get(("node", "profile"), named)
        return profiles.get(chosen, {}) if isinstance(chosen, str) else {}

    def _refuse_unknown(self) -> None:
        sections = {setting.section for setting in self._settings}
        for name in self._tables:
            if name not in sections:
                problem = f"unknown section {name!r}"
                hint = _nearest(name, sorted(sections))
                self.report(ConfigError(problem, where=self.top(name), hint=hint))

    def _from_environment(self, environ: Mapping[str, str]) -> dict[tuple[str, str], Any]:
        settings = {
            variable(setting.section, setting.name): setting
            for setting in self._settings
            if setting.section not in REPEATED
        }
        prefixes = tuple(
            f"{ENVIRONMENT_PREFIX}{setting.section.upper()}_" for setting in settings.values()
        )
        values = {}
        for name, text in environ.items():
            if name in settings:
                setting = settings[name]
                values[setting.section, setting.name] = _typed(text, setting.default)
                continue
            if _not_ours(name):
                continue
            near = get_close_matches(name, settings, n=1, cutoff=_NEAR)
            if name.startswith(prefixes) or near:
                problem = f"no key is called {name}"
                hint = "variables are LUXRELAY_ with section and key, such as LUXRELAY_STORE_TTL_MS"
                hint = f"did you mean {near[0]}?" if near else hint
                self.report(ConfigError(problem, where="the environment", hint=hint))
            else:
                self.unknown.append(f"no key or LuxRelay tool is called {name}; it says nothing")
        return values


def variable(section: str, name: str) -> str:
    """Return the variable of the environment that overrides a key."""
    return f"{ENVIRONMENT_PREFIX}{section.upper()}_{name.upper()}"


def _not_ours(name: str) -> bool:
    """Return whether a variable cannot have been meant as a setting."""
    if not name.startswith(ENVIRONMENT_PREFIX) or _ORCHESTRATOR.fullmatch(name):
        return True
    return _TOOLS.fullmatch(name) is not None


def _typed(text: str, default: Any) -> Any:
    """Return a variable's value in the type of its key; what does not fit is checked later."""
    if isinstance(default, bool):
        return {"true": True, "false": False}.get(text.lower(), text)
    if isinstance(default, int):
        return (
            int(text) if re.fullmatch(r" *[+-]?[0-9]{1,32}(_[0-9]{1,32}){0,16} *", text) else text
        )
    if isinstance(default, list):
        return [entry.strip() for entry in text.split(",") if entry.strip()]
    return text


def _nearest(name: str, known: Iterable[str]) -> str:
    """Return what a mistyped name may have meant, else all that there is."""
    names = list(known)
    near = get_close_matches(name, names, n=1)
    return f"did you mean {near[0]!r}?" if near else "known are: " + ", ".join(names)
