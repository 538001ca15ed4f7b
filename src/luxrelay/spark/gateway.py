"""The options with which a task reaches gateways: those of the sink, and of a read of tables.

Spark prints options in plans and logs, so tokens are named by files or variables, which the tasks
read. No error repeats a value, which might be a secret in the wrong place.
"""

import re
import ssl
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Final

from luxrelay.base.parsing.text import is_text, parse_json
from luxrelay.client import Connection, connect
from luxrelay.client.connection import RelayContext
from luxrelay.errors import ArchiveArgumentError
from luxrelay.spark.key_file import EVERYWHERE, PATH_CHARS_MAX, path
from luxrelay.spark.tokens import token_file, variable_token

NAME_BYTES_MAX: Final = 256

type OptionTable = Sequence[tuple[str, str, Callable[[str], object]]]
"""Each option's name, field and parser; that raises `ValueError` with what it expects."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewayOptions:
    """Which gateways, and with what credentials."""

    where: ClassVar[str]
    """How errors name the reader or the writer."""

    gateway: str | None = None
    """One address or several; None for a context of the machine that runs the task."""
    context: str | None = None
    token_file: str | Mapping[str, str] | None = None
    """One file for all gateways, or one for each address; likewise ``token_variable``."""
    token_variable: str | Mapping[str, str] | None = None
    token_in_clear: bool = False
    tls_ca: str | None = None

    def __post_init__(self) -> None:
        if self.gateway and self.context:
            raise self._refusal("options gateway and context exclude each other", "give one")
        for name, value in ("tokenFile", self.token_file), ("tokenVariable", self.token_variable):
            if isinstance(value, Mapping) and not (
                self.gateway and value.keys() <= {*RelayContext.of(self.gateway).urls}
            ):
                hint = "give a JSON object whose keys are addresses in gateway"
                raise self._refusal(f"option {name} cannot be used", hint)

    @classmethod
    def values_of(
        cls, given: Mapping[str, str], table: OptionTable, mistakes: Mapping[str, str]
    ) -> dict[str, Any]:
        """Return the fields of these options and of those in a table; keys are in lower case.

        Raises:
            ArchiveArgumentError: one is unknown or out of range; ``mistakes`` has hints by key.

        """
        options = {row[0].lower(): row for row in (*_TABLE, *table)}
        for key in sorted(given.keys() - options.keys())[:1]:
            known = ", ".join(sorted(name for name, _, _ in options.values()))
            raise cls._refusal(f"unknown option {key[:80]!r}", mistakes.get(key, f"known: {known}"))
        values: dict[str, Any] = {}
        for key in sorted(given):
            name, field, parser = options[key]
            try:
                values[field] = parser(given[key])
            except ValueError as expected:
                raise cls._refusal(f"option {name} cannot be used", f"give {expected}") from None
        return values

    def connection(self) -> Connection:
        """Return the settings of the connection, on a task's machine; nothing is sent yet.

        Raises:
            ArchiveArgumentError: a token or ``tlsCa`` cannot be read.
            ClientArgumentError: as `connect`.

        """
        own = {}
        if any(isinstance(each, Mapping) for each in (self.token_file, self.token_variable)):
            urls = RelayContext.of(self.gateway or "").urls
            own = {url: self._token(url) or "" for url in urls}
        return connect(
            own or self.gateway,
            None if own else self._token(),
            context=self.context,
            tls=self._tls(),
            token_in_clear=self.token_in_clear,
        )

    def _token(self, url: str = "") -> str | Callable[[], str] | None:
        variable, name = (
            each.get(url) if isinstance(each, Mapping) else each
            for each in (self.token_variable, self.token_file)
        )
        if variable:
            return variable_token(variable, self.where)
        if not name:
            return None
        file = token_file(Path(name), self.where)
        file.read()  # a wrong path fails now; the client would take that error for an outage
        return file.read

    def _tls(self) -> ssl.SSLContext | None:
        try:
            return ssl.create_default_context(cafile=self.tls_ca) if self.tls_ca else None
        except OSError as error:
            raise self._refusal(f"tlsCa cannot be read: {error.strerror}", EVERYWHERE) from None

    @classmethod
    def _refusal(cls, what: str, hint: str) -> ArchiveArgumentError:
        return ArchiveArgumentError(what, where=cls.where, hint=hint)


def text(bytes_max: int) -> Callable[[str], str]:
    """Return the parser of a text."""

    def parse(value: str) -> str:
        if not is_text(value) or not 1 <= len(value.encode()) <= bytes_max:
            raise ValueError(f"1 to {bytes_max} bytes of text")
        return value

    return parse


def _by_gateway(parse_one: Callable[[str], str]) -> Callable[[str], str | dict[str, str]]:
    def parse(value: str) -> str | dict[str, str]:
        if not value.startswith("{"):
            return parse_one(value)
        try:
            found = parse_json(value)
        except ValueError:
            found = {}
        if not found or not all(isinstance(each, str) for each in found.values()):
            raise ValueError("a JSON object with a text for each gateway")
        return {address: parse_one(each) for address, each in found.items()}

    return parse


def _gateway(value: str) -> str:
    if not re.fullmatch(r"[^\s@?#]+(?:(?<=,) [^\s@?#]+)*", value) or len(value) > PATH_CHARS_MAX:
        raise ValueError("host:port or a URL, or several with commas, without credentials")
    return value


def flag(value: str) -> bool:
    """Parse true or false."""
    if value.lower() not in {"true", "false"}:
        raise ValueError("true or false")
    return value.lower() == "true"


_TABLE: Final[OptionTable] = (
    ("gateway", "gateway", _gateway),
    ("context", "context", text(NAME_BYTES_MAX)),
    ("tokenFile", "token_file", _by_gateway(path)),
    ("tokenVariable", "token_variable", _by_gateway(text(NAME_BYTES_MAX))),
    ("tokenInClear", "token_in_clear", flag),
    ("tlsCa", "tls_ca", path),
)
