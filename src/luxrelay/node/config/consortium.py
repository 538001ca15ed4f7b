"""The settings of ``[consortium]``, and those that would let outsiders in."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from luxrelay.base.gate import is_loopback
from luxrelay.base.settings.checks import list_of
from luxrelay.base.settings.field import setting
from luxrelay.base.settings.load import Document
from luxrelay.base.settings.paths import path_text
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.errors import BusArgumentError, ConfigError
from luxrelay.node.cluster.consortium.roster import SHARED_MAX
from luxrelay.node.config.gossip import on_open_network


def _name_or_pattern(value: Any) -> str | None:
    try:
        TopicPattern.parse(value)
    except BusArgumentError as error:
        return f"topics or patterns such as '/freight/**'; {error.what}"
    return None


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsortiumSection:
    """This firm's part in a network of several firms."""

    roster: Path | None = setting(None, key="consortium.roster", unit="path", check=path_text())
    """File of `luxrelay consortium`. With it, only its members and gossip.peers can connect. Its
    steward at the start is the one whose later versions count, from this file or from a peer. A
    relative path starts at the configuration file's folder."""
    share: tuple[str, ...] = setting(
        (), key="consortium.share", check=list_of(_name_or_pattern, SHARED_MAX)
    )
    """Topics and patterns that this firm exchanges with the other members, as far as the roster
    shares them too. The relay carries them without a [[namespace]] table."""


def check_consortium(values: Mapping[str, Any], document: Document) -> None:
    """Report the settings by which others than its cluster and the members would reach a relay."""

    def refuse(key: str, what: str, hint: str) -> None:
        section, _, name = key.partition(".")
        document.report(ConfigError(what, where=document.where(section, name), hint=hint))

    is_closed = values["consortium.roster"] or not on_open_network(values)
    if is_closed and is_public(values["sync.listen"]) and not values["sync.tls_client_ca"]:
        refuse(
            "sync.listen",
            "anybody who reaches this port could read every topic",
            "listen on 127.0.0.1, or set sync.tls_client_ca to your own authority",
        )
    if not values["consortium.roster"]:
        if values["consortium.share"]:
            what = "without a roster there is nobody to share with"
            refuse("consortium.share", what, "set consortium.roster")
        return
    if values["gossip.open"]:
        refuse("gossip.open", "a relay with a roster is not on the open network", "remove the key")
    if values["gossip.bootstrap"]:
        what = "a relay with a roster has no bootstrap relays"
        refuse("gossip.bootstrap", what, "remove them; the roster has the members' addresses")
    if values["gossip.dht"]:
        what = "a relay with a roster does not take part in the DHT"
        refuse("gossip.dht", what, "remove the key; the roster has the members' addresses")


def is_public(listen: str) -> bool:
    """Return whether other machines may reach a ``host:port``; an empty one is off."""
    return bool(listen) and not is_loopback(listen.rpartition(":")[0])
