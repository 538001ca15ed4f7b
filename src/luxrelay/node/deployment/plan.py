"""The addresses and configuration files of relays that name each other. No I/O."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Any, Final

from luxrelay.base.settings.template import toml_value
from luxrelay.base.settings.units import DAY_MS
from luxrelay.bus.records.pack import NEWEST_FORMAT
from luxrelay.errors import UsageError
from luxrelay.node.net.names import host_port_objection

LOOPBACK: Final = "127.0.0.1"
CONFIG_FILE: Final = "relay.toml"
APP_TOKEN_FILE: Final = "app.token"  # noqa: S105  the name of a file
KEYS_FOLDER: Final = "keys"
AUTHORITY_FILE: Final = "ca.pem"
CERTIFICATE_FILE: Final = "relay.pem"
CERTIFICATE_KEY_FILE: Final = "relay.key"
PORT_STEP: Final = 20
"""The distance from one relay's ports to those of the next on the same host."""
_GOSSIP, _SYNC, _HTTP, _ADMIN = -3, -2, -1, 1
"""The other listeners, relative to the gateway's port."""
_TTL_MS: Final = 7 * DAY_MS
"""The default, written out so that joining the open network later deletes no message."""
_CONTAINER_STORE_SIZE: Final = "8GiB"
"""A container's volume may be a folder of a shared file system, whatever size was claimed. The
default, a share of that file system, would then be far too large."""


@dataclass(frozen=True, slots=True)
class PlannedRelay:
    """Where one relay will be."""

    name: str
    host: str
    """A host name, or an IP address without brackets."""
    port: int
    """The port of the relay's gateway."""
    aliases: tuple[str, ...] = ()
    """Further names by which clients reach it."""

    @property
    def gossip_port(self) -> int:
        """The port of libp2p."""
        return self.port + _GOSSIP

    @property
    def sync_port(self) -> int:
        """The port of RelaySync."""
        return self.port + _SYNC

    @property
    def http_port(self) -> int:
        """The port of the monitoring pages."""
        return self.port + _HTTP

    @property
    def ip_version(self) -> int:
        """4 or 6; 0 for a host name."""
        try:
            return ip_address(self.host).version
        except ValueError:
            return 0

    @property
    def is_local(self) -> bool:
        """Whether only its own machine can reach it."""
        return bool(self.ip_version) and ip_address(self.host).is_loopback

    def address(self, offset: int = 0) -> str:
        """Return ``host:port`` of a listener."""
        host = f"[{self.host}]" if self.ip_version == 6 else self.host
        return f"{host}:{self.port + offset}"

    def sync_address(self) -> str:
        """Return ``host:port`` of its sync port."""
        return self.address(_SYNC)

    def gossip_address(self) -> str:
        """Return the multiaddress of its gossip port, without the peer id."""
        kind = f"ip{self.ip_version}" if self.ip_version else "dns4"
        return f"/{kind}/{self.host}/tcp/{self.gossip_port}"


def plan_relays(hosts: Sequence[str], port: int) -> list[PlannedRelay]:
    """Return one relay for each host; a host that occurs again gets the next ports.

    Raises:
        UsageError: a host or the port cannot be used.
    """
    relays: list[PlannedRelay] = []
    earlier: Counter[str] = Counter()
    for number, host in enumerate(map(_host, hosts), 1):
        relays.append(PlannedRelay(f"relay-{number}", host, port + PORT_STEP * earlier[host]))
        earlier[host] += 1
    if port + _GOSSIP < 1 or max(each.port for each in relays) + _ADMIN > 65_535:
        hint = f"a relay uses three ports below it and one above; the next begins {PORT_STEP} later"
        raise UsageError("the ports do not fit", where="--port", hint=hint)
    if len({each.is_local for each in relays}) > 1:
        raise UsageError(
            "other machines cannot reach a relay on loopback",
            where="--host",
            hint="give each relay the address at which the others reach it",
        )
    return relays


def _host(given: str) -> str:
    host = given.lower().removeprefix("[").removesuffix("]").removesuffix(".")
    objection = host_port_objection(f"[{host}]" if ":" in host else host)
    if not objection and PlannedRelay("", host, 0).ip_version:
        address = ip_address(host)
        host, objection = str(address), "no address of one machine" * address.is_unspecified
    if objection or not host.isascii() or "_" in host:
        raise UsageError(
            f"{given[:80]!r} is {objection or 'no valid host name'}",
            where="--host",
            hint="give a host name or an IP address, without a port",
        )
    return LOOPBACK if host == "localhost" else host


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterPlan:
    """What the relays have in common."""

    relays: Sequence[PlannedRelay]
    topics: Sequence[str]
    network: str
    network_id: str
    data_dir: str
    tls: bool
    queues: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """Maps each topic that is a queue to its groups."""
    patterns: Sequence[str] = ()
    in_containers: bool = False
    spare_dir: str = ""
    erase_keys: Sequence[str] = ()
    operator_keys: Sequence[str] = ()
    roster: str = ""
    """The roster's path as each relay's file gives it."""
    share: Sequence[str] = ()

    def url(self, relay: PlannedRelay) -> str:
        """Return the address of a relay's gateway."""
        return f"{'https://' * self.tls}{relay.address()}"

    def configuration(self, relay: PlannedRelay, peer_ids: dict[str, str]) -> str:
        """Return the file of one relay, given the peer ids by name."""
        lines = [
            f"# {relay.name}, peer id {peer_ids[relay.name]}.",
            "# Written by `luxrelay cluster init`. `luxrelay node init` shows every key.",
        ]
        for section, values in self._sections(relay, peer_ids):
            lines += ["", section, *(f"{name} = {_toml(value)}" for name, value in values.items())]
        return "\n".join(lines) + "\n"

    def _sections(
        self, relay: PlannedRelay, peer_ids: dict[str, str]
    ) -> Iterator[tuple[str, dict[str, Any]]]:
        others = [each for each in self.relays if each is not relay]
        shares_host = any(each.host == relay.host for each in others)
        own = own_settings(
            relay, self.data_dir, shares_host=shares_host, in_container=self.in_containers
        )
        files = {"tls_certificate": CERTIFICATE_FILE, "tls_key": CERTIFICATE_KEY_FILE}
        mutual = {**files, "tls_client_ca": AUTHORITY_FILE, "tls_peer_ca": AUTHORITY_FILE}
        node = {"name": relay.name, "network": self.network, "network_id": self.network_id}
        node |= own["node"] | ({"spare_dir": self.spare_dir} if self.spare_dir else {})
        packs = {"packs": True, "pack_format": NEWEST_FORMAT}
        keys = {"operator_keys": list(self.operator_keys), "erase_keys": list(self.erase_keys)}
        yield "[node]", {**node, **keys, **packs}
        size = {"max_storage_bytes": _CONTAINER_STORE_SIZE} if self.in_containers else {}
        yield "[store]", {"ttl_ms": _TTL_MS, **size}
        gossip = [f"{each.gossip_address()}/p2p/{peer_ids[each.name]}" for each in others]
        yield "[gossip]", own["gossip"] | {"peers": gossip}
        sync = own["sync"] | {"peers": [each.sync_address() for each in others]}
        yield "[sync]", sync | (mutual if self.tls else {})
        yield "[http]", own["http"]
        yield "[gateway]", own["gateway"] | (files if self.tls else {})
        if self.roster:
            yield "[consortium]", {"roster": self.roster, "share": list(self.share)}
        for topic in self.topics:
            table: dict[str, Any] = {"content_topic": topic}
            if topic in self.queues:
                table["queue_groups"] = list(self.queues[topic])
            yield "[[namespace]]", table
        for pattern in self.patterns:
            yield "[[namespace]]", {"pattern": pattern}


def own_settings(
    relay: PlannedRelay, data_dir: str, *, shares_host: bool, in_container: bool = False
) -> dict[str, dict[str, Any]]:
    """Return the settings in which a relay differs from the others, by section; peers apart."""
    named = not relay.ip_version  # a name may stand for an address that the machine lacks
    bound = PlannedRelay("", "0.0.0.0", relay.port) if named else relay  # noqa: S104
    local = relay if relay.is_local else PlannedRelay("", LOOPBACK, relay.port)
    # Relays on one machine cannot share an absolute folder.
    own = f"/{relay.name}" if shares_host and data_dir.startswith("/") else ""
    gossip: dict[str, Any] = {"listen": [bound.gossip_address()]}
    gateway: dict[str, Any] = {"listen": bound.address(), "admin_listen": local.address(_ADMIN)}
    hosts = {"hosts": [relay.host, *relay.aliases]} if named else {}
    # Probes and scrapers come from outside a container.
    http = {"listen": bound.address(_HTTP), **hosts}
    return {
        "node": {"name": relay.name, "data_dir": data_dir + own, "keys_dir": KEYS_FOLDER},
        "gossip": gossip | ({"announce": [relay.gossip_address()]} if named else {}),
        "sync": {"listen": bound.address(_SYNC)},
        "http": http if in_container else {"listen": local.address(_HTTP)},
        "gateway": gateway | hosts,
    }


def _toml(value: Any) -> str:
    if isinstance(value, list) and len(value) > 1:
        return "".join(("[\n", *(f"    {toml_value(each)},\n" for each in value), "]"))
    return toml_value(value)
