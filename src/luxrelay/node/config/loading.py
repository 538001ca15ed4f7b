"""Load and validate the TOML file of a relay.

An invalid value is reported with its file, its line and what was expected.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

from luxrelay.base.parsing.textfile import NotTextError, read_text
from luxrelay.base.settings.load import Document
from luxrelay.errors import AddressError, ConfigError, KeyFileError, NodeError
from luxrelay.node.changes.file import read_changes
from luxrelay.node.changes.topics import unlisted_key_warnings, with_changes
from luxrelay.node.config.build import config_of
from luxrelay.node.config.namespaces import NAMESPACES_MAX as NAMESPACES_MAX  # noqa: PLC0414
from luxrelay.node.config.namespaces import NamespaceEntry as NamespaceEntry  # noqa: PLC0414
from luxrelay.node.config.node import NodeConfig as NodeConfig  # noqa: PLC0414
from luxrelay.node.config.settings import KEYS, PROFILES
from luxrelay.node.config.sync import SyncLimits as SyncLimits  # noqa: PLC0414
from luxrelay.node.parts.certificates import certificate_problems
from luxrelay.node.parts.provider_loading import load_provider

FILE_BYTES_MAX: Final = 4 * 1024 * 1024
"""Largest configuration file that is read."""


def load_config(
    path: Path,
    environ: Mapping[str, str] | None = None,
    *,
    add_defaults: Callable[[NodeConfig], NodeConfig] = lambda config: config,
) -> NodeConfig:
    """Return the checked configuration of a TOML file, with the topics of the relay's cluster.

    Args:
        path: The file.
        environ: Variables that override it; see `luxrelay.base.settings.load`.
        add_defaults: Completes the file's settings, before the cluster's changes are applied.

    Raises:
        ConfigError: the file cannot be read or a value is invalid; names file and line.

    """
    config = parse_config(_text_of(path), source=str(path), base=path.parent, environ=environ)
    config = add_defaults(config)
    try:
        changes = read_changes(config.data_dir).in_force()
    except NodeError as error:
        if isinstance(error.__cause__, PermissionError):  # this user cannot touch the store either
            return config
        raise ConfigError(error.what, where=error.where, hint=error.hint) from error
    warnings = (*config.warnings, *unlisted_key_warnings(config, changes))
    return replace(with_changes(config, changes), warnings=warnings)


def problems_of(path: Path, environ: Mapping[str, str] | None = None) -> list[ConfigError]:
    """Return every mistake in a TOML file, in the order of their finding; none when it is right."""
    try:
        document = _document(_text_of(path), str(path), environ)
        config = config_of(document, path.parent)
    except ConfigError as error:
        return [error]
    return document.problems or [
        *_of_addresses(config, str(path)),
        *certificate_problems(config),
        *_of_channels(config, document),
        *_of_provider(config, document),
    ]


def parse_config(
    text: str, *, source: str, base: Path, environ: Mapping[str, str] | None = None
) -> NodeConfig:
    """Return the checked configuration of a TOML text.

    Args:
        text: The TOML text.
        source: Name of the file, for messages.
        base: Folder that relative paths start at.
        environ: Variables that override the text.

    Raises:
        ConfigError: with ``source:line`` where a line can be named.

    """
    document = _document(text, source, environ)
    config = config_of(document, base)
    document.settle()
    return config


def _text_of(path: Path) -> str:
    try:
        return read_text(path, FILE_BYTES_MAX)
    except NotTextError as error:
        raise ConfigError(f"{error.strerror}", where=str(path), hint="") from error
    except OSError as error:
        raise ConfigError(
            f"cannot read the configuration: {error.strerror}",
            where=str(path),
            hint="give the path of an existing TOML file; a pipe or a device will not do: the file "
            "is read again at SIGHUP, and paths in it begin at its folder",
        ) from error


def unknown_variables(environ: Mapping[str, str]) -> list[str]:
    """Return a warning for each ``LUXRELAY_`` variable that names no setting."""
    return _document("", "", environ).unknown


def _document(text: str, source: str, environ: Mapping[str, str] | None) -> Document:
    return Document(text, source, environ, settings=KEYS, profiles=PROFILES)


def _of_addresses(config: NodeConfig, where: str) -> list[ConfigError]:
    """Return what the parts that use the addresses say of them: check answers as run does."""
    from luxrelay.node.net import addresses as parse  # noqa: PLC0415 - loads libp2p

    found = []
    for texts, parser in (
        (config.gossip_listen, parse.parse_listen_address),
        (config.gossip_peers, parse.parse_peer_address),
        (config.peering.bootstrap, parse.parse_peer_address),
        (config.peering.announce, parse.parse_address),
    ):
        for text in texts:
            try:
                parser(text)
            except AddressError as error:
                found.append(ConfigError(str(error), where=where, hint=error.hint))
    return found


def _of_provider(config: NodeConfig, lines: Document) -> list[ConfigError]:
    try:
        load_provider(config.provider, lines.where("provider", "entry_point"))
    except ConfigError as error:
        return [error]
    return []


def _of_channels(config: NodeConfig, lines: Document) -> list[ConfigError]:
    """Return what is wrong with the shared key of channels."""
    from luxrelay.keyfile import read_shared_key  # noqa: PLC0415 - only where there is one

    path = config.channel.encryption_key_file
    try:
        if path is not None:
            read_shared_key(path)
    except KeyFileError as error:
        where = lines.where("channel", "encryption_key_file")
        return [ConfigError(str(error), where=where, hint=error.hint)]
    return []
