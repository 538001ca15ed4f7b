"""doctor --config and --gateway: asks a relay what `luxrelay.cli.node.diagnosis` judges.

Nothing is published and nothing changed. Only ``--config`` needs the node's distribution.
"""

import argparse
import os
import socket
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from luxrelay.base.os import fs
from luxrelay.base.os.files import read_bounded
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import NamespaceId
from luxrelay.bus.policy import default_policy_hash
from luxrelay.cli.node import diagnosis
from luxrelay.cli.node.diagnosis import Finding, JsonObject
from luxrelay.cli.options.arguments import chosen_namespace, hex_bytes
from luxrelay.cli.options.gateway import chosen_relays, chosen_token
from luxrelay.client import RelayClient
from luxrelay.client.core.subscriptions.position import SubscriberPosition
from luxrelay.client.core.subscriptions.position_formats import load_position
from luxrelay.client.state.position_log import parse_log
from luxrelay.errors import (
    ClientRefusedError,
    ClientRemoteError,
    ClientUnreachableError,
    ConfigError,
    InputError,
)

if TYPE_CHECKING:
    from luxrelay.node.config.loading import NodeConfig

_POSITIONS_BYTES_MAX: Final = 16 * 1024 * 1024
_Topics = Mapping[NamespaceId, tuple[str, bytes | None]]
"""Namespaces with their names, and the policy hashes that are expected."""


def relay_findings(arguments: argparse.Namespace) -> Iterator[Finding]:
    """Yield the findings on the relay that the arguments name.

    Raises:
        LuxRelayError: it does not answer as a relay does, or an argument cannot be used.

    """
    try:
        if arguments.config:
            yield from _of_config(arguments)
        else:
            yield from _of_gateway(arguments, None, {})
    except (KeyError, TypeError, AttributeError) as error:
        raise ClientRemoteError(f"the responses are not from a relay: {error!r}") from error


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


def _client(arguments: argparse.Namespace, address: str) -> RelayClient:
    own = {} if arguments.config else chosen_relays(arguments).tokens
    return RelayClient(
        address,
        token=own.get(address, "") if own else chosen_token(arguments),
        timeout_s=arguments.timeout_s,
        token_in_clear=arguments.token_in_clear,
    )


def _of_gateway(
    arguments: argparse.Namespace, network: str | None, topics: _Topics
) -> Iterator[Finding]:
    urls = chosen_relays(arguments).urls
    if len(urls) == 1:
        yield from _of_relay(arguments, urls[0], network, topics, {})
        return
    addresses: dict[str, str] = {}
    for url in urls:  # without failover, which would hide the one that is down
        try:
            for finding in _of_relay(arguments, url, network, topics, addresses):
                yield replace(finding, found=f"{url}: {finding.found}")
        except (ClientRefusedError, ClientRemoteError, ClientUnreachableError) as error:
            yield Finding("node", "fail", f"{url}: {error.what}", error.hint)


def _of_relay(
    arguments: argparse.Namespace,
    url: str,
    network: str | None,
    topics: _Topics,
    addresses: dict[str, str],
) -> Iterator[Finding]:
    """``addresses`` has the first address of each peer id, and gets this one."""
    with _client(arguments, url) as client:
        asked_ms, status = _now_ms(), client.described("/v1/status")
        yield from diagnosis.of_status(status, asked_ms, _now_ms(), arguments.network or network)
        limits = client.described("/v1/limits")
        if (first := addresses.setdefault(limits.get("peerId") or url, url)) != url:
            what = f"it is the same relay as {first}, so neither checks or replaces the other"
            yield Finding(
                "identity", "note", what, "list each relay once, by an address of its own"
            )
        yield from _of_topics(arguments, client, status, limits, topics)


def _of_topics(
    arguments: argparse.Namespace,
    client: RelayClient,
    status: JsonObject,
    limits: JsonObject,
    listed: _Topics,
) -> Iterator[Finding]:
    for clash in client.described("/v1/peers").get("clashes", ()):
        # What a stranger can cause is no failure of this node.
        state = "fail" if clash["kind"] in {"own_identity", "own_address"} else "note"
        yield Finding("identity", state, clash["text"], clash["remedy"])
    yield diagnosis.of_rates(limits)
    policies = client.described("/v1/policies")["policies"]
    topics = _chosen(arguments, listed, policies)
    if not topics and status.get("carry") != "open" and not status.get("patterns"):
        yield Finding("topic", "fail", "the relay carries none", "list one as a [[namespace]]")
    for namespace, (name, expected) in list(topics.items())[: arguments.topics_max]:
        yield from diagnosis.of_topic(
            name, namespace, status, policies, expected, configured=not arguments.policy_hash
        )
        heads = list(client.heads(namespace))
        yield diagnosis.of_heads(name, heads)
        if arguments.position:
            yield from diagnosis.of_positions(_positions(arguments.position), heads)
    if (left := len(topics) - arguments.topics_max) > 0:
        yield Finding("topic", "note", f"{left:,} more were not checked", "name one with --topic")


def _chosen(
    arguments: argparse.Namespace, listed: _Topics, policies: Sequence[JsonObject]
) -> _Topics:
    """Return the topic that was asked for, else those of the file, else those of the node."""
    if name := arguments.topic or arguments.namespace:
        namespace = chosen_namespace(arguments)
        if arguments.policy_hash:
            return {namespace: (name, hex_bytes(arguments.policy_hash, 32, "--policy-hash"))}
        return {namespace: listed.get(namespace, (name, None))}
    return listed or {
        NamespaceId(hex_bytes(each["namespaceId"], 20, "/v1/policies")): (
            each["contentTopic"] or each["namespaceId"],
            None,
        )
        for each in policies
    }


def _positions(path: Path) -> dict[NamespaceId, int]:
    """Return the positions that a position file or a place file has."""
    try:
        saved, records = parse_log(read_bounded(path, _POSITIONS_BYTES_MAX))
        if records:
            position = SubscriberPosition()
            load_position(position, saved, records)
            return {name: each.seq for name, each in position.lanes.items()}
        named = saved.get("positions", saved).items()
        others = ("version", "timestamps")
        return {NamespaceId(from_hex(k)): int(v) for k, v in named if k not in others}
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise InputError("no positions can be read from the file", where=str(path)) from error


def _of_config(arguments: argparse.Namespace) -> Iterator[Finding]:
    from luxrelay.node.config.loading import load_config, problems_of  # noqa: PLC0415  not in a client
    from luxrelay.node.policies import load_registry  # noqa: PLC0415

    problems = problems_of(arguments.config, os.environ)
    try:
        config = load_config(arguments.config, os.environ)
        registry = load_registry(config)
    except ConfigError as error:
        problems = problems or [error]
    for problem in problems:
        yield Finding("configuration", "fail", f"{problem.what}; {problem.where}", problem.hint)
    if problems:
        return
    yield Finding("configuration", "ok", str(arguments.config))
    for warning in config.warnings:
        yield Finding("configuration", "note", warning)
    listed: dict[NamespaceId, tuple[str, bytes | None]] = {}
    for each in config.namespaces:
        records = registry.in_force(each.namespace_id, None, _now_ms())
        unsigned = each.policy_hash or default_policy_hash(each.namespace_id)
        policy = records[0].policy_hash if records else unsigned
        listed[each.namespace_id] = each.content_topic or each.namespace_id.hex(), policy
    peers = [*config.gossip_peers, *config.peering.bootstrap, *config.sync_peers]
    with ThreadPoolExecutor(len(peers) or 1) as pool:
        yield from pool.map(partial(_dialled, timeout_s=arguments.timeout_s), peers)
    if arguments.gateway:
        yield from _of_gateway(arguments, config.network, listed)
    else:
        yield from _of_folder(arguments, config, listed)


def _dialled(address: str, timeout_s: float) -> Finding:
    """Return whether a peer's name resolves and its port takes a connection."""
    host, port = address.split("/")[2:5:2] if address[0] == "/" else address.rsplit(":", 1)
    try:
        socket.create_connection((host.strip("[]"), int(port)), timeout_s).close()
    except OSError as error:
        found = f"{host}:{port}: {error.strerror or error}"
        return Finding("peer", "note", found, "start it, or correct its address or the firewall")
    return Finding("peer", "ok", f"{host}:{port} takes connections")


def _of_folder(
    arguments: argparse.Namespace, config: NodeConfig, listed: _Topics
) -> Iterator[Finding]:
    """Ask the node that runs on the data folder; its status needs neither gateway nor token."""
    from luxrelay.node.core.commit.rates import message_rates  # noqa: PLC0415
    from luxrelay.node.folder import read_runtime  # noqa: PLC0415  not in a client

    runtime = read_runtime(config.data_dir)
    if runtime is None:
        yield from _of_unready_folder(arguments, config)
        return
    with RelayClient(local_address(runtime.http), timeout_s=arguments.timeout_s) as pages:
        asked_ms, status = _now_ms(), pages.described("/status")
    yield from diagnosis.of_status(status, asked_ms, _now_ms(), arguments.network or config.network)
    why = "the gateway uses TLS" if runtime.gateway else "the gateway is off"
    if runtime.gateway and not config.gateway.tls_certificate:
        try:
            with _client(arguments, local_address(runtime.gateway)) as client:
                limits = client.described("/v1/limits")
                yield from _of_topics(arguments, client, status, limits, listed)
                return
        except (ClientRefusedError, ClientUnreachableError) as error:
            why = error.what
    found = (
        f"{why}; rates, topics and policies below come from the file, positions are not compared"
    )
    remedy = "give --token-file, and --gateway for TLS" if runtime.gateway else "set gateway.listen"
    yield Finding("gateway", "note", found, remedy)
    yield diagnosis.of_rates(message_rates(config.limits))
    policies = [
        {
            "namespaceId": f"0x{each.hex()}",
            "contentTopic": name,
            "policyHashes": [f"0x{(policy or b'').hex()}"],
        }
        for each, (name, policy) in listed.items()
    ]
    for namespace, (name, expected) in _chosen(arguments, listed, ()).items():
        yield from diagnosis.of_topic(name, namespace, status, policies, expected)


def _of_unready_folder(arguments: argparse.Namespace, config: NodeConfig) -> Iterator[Finding]:
    """Examine a folder without the file that a relay writes once it has opened all its ports."""
    from luxrelay.node.certificates.in_use import Certificates  # noqa: PLC0415
    from luxrelay.node.folder import STORE_FOLDER  # noqa: PLC0415  not in a client
    from luxrelay.node.store.durability.folder import held_by  # noqa: PLC0415

    if not (holder := held_by(config.data_dir / STORE_FOLDER)):
        remedy = (
            f"luxrelay node run --config {arguments.config}; if it is running, run doctor as its "
            "user"
        )
        yield Finding("node", "fail", f"no running relay was found on {config.data_dir}", remedy)
    elif (status := _early_status(config, arguments.timeout_s)) is not None:
        found = f"the relay runs, as {holder}, but has not opened all its ports yet"
        yield Finding("node", "fail", found, "see below for what it waits for")
        yield from diagnosis.of_problems(status)
        return
    else:
        found = f"{holder} has the store open: a relay that is still starting, or a command"
        yield Finding("node", "fail", found, "see its log, and run doctor again when it is ready")
    if pending := sorted(each.name for each in fs.glob(config.data_dir, "*.pending")):
        found = "its store is new or restored, and waits for a peer that has kept its data"
        orders = "give it a current erasures.jsonl, and " if config.erase_keys else ""
        files = " and ".join(pending)
        remedy = f"start the other relays; if they are lost, {orders}delete {files}"
        yield Finding("revocations", "note", found, remedy)
    for each in Certificates(config, _now_ms).problems():
        yield Finding(each.check, "fail" if each.failing else "note", each.text, each.remedy)


def _early_status(config: NodeConfig, timeout_s: float) -> JsonObject | None:
    """Return ``/status`` from the configured address, which opens before the other ports."""
    if config.http_listen.endswith(":0"):
        return None
    try:
        with RelayClient(local_address(config.http_listen), timeout_s=timeout_s) as pages:
            return pages.described("/status")
    except ClientRefusedError, ClientRemoteError, ClientUnreachableError:
        return None


def local_address(address: str) -> str:
    """Return where a listener of this machine is reached."""
    host, _, port = address.rpartition(":")
    return {"0.0.0.0": "127.0.0.1", "[::]": "[::1]"}.get(host, host) + f":{port}"  # noqa: S104
