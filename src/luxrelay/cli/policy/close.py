"""policy close: sign what removed writers have published, so that they can add nothing.

A listed message counts for good, also for readers that name the owner, and one that is left out
becomes invalid. If relays differ, one may have added a message or another may withhold it. Nothing
shows which, so the owner is warned, or asks for a failure.
"""

import argparse
import math
import sys
from collections.abc import Container, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import replace
from itertools import islice
from typing import Any

from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import MsgHeader, NamespaceId, NamespacePolicy, SigningKey, sender_address
from luxrelay.bus.policies.authorization import identity_access
from luxrelay.bus.policies.closure import PARTS_MAX, Closure, parts_for
from luxrelay.bus.policies.owner_policy import OwnerPolicy
from luxrelay.bus.policies.policy_file import DOCUMENTS_MAX
from luxrelay.bus.policies.policy_json import policy_from_json
from luxrelay.bus.policies.policy_pages import PAGES_MAX
from luxrelay.bus.rules.validity import stays_open
from luxrelay.bus.tables.page import TablePage
from luxrelay.cli.options.arguments import (
    SubParsers,
    add_command,
    add_namespace,
    chosen_namespace,
    local_path,
)
from luxrelay.cli.options.gateway import add_gateway, chosen_relays
from luxrelay.cli.options.passphrase import add_passphrase_file, open_key
from luxrelay.cli.policy.relay import print_versions
from luxrelay.client import Checks, Query, RelayClient
from luxrelay.client.values import decode_records
from luxrelay.client.wire import tables
from luxrelay.client.wire.lanes import policy_page
from luxrelay.errors import ClientRefusedError, ClientRemoteError, PolicyError, UsageError


def register(actions: SubParsers) -> None:
    """Add the action."""
    close = add_command(
        actions,
        "close",
        "close the lanes of all senders that the policy in force does not list; name every relay",
        "luxrelay policy close --topic /chat/1/room --key owner.pem "
        "--gateway https://a:9643,https://b:9643",
        _close,
    )
    add_namespace(close)
    close.add_argument(
        "--key", type=local_path, required=True, metavar="FILE", help="key file of the owner"
    )
    add_passphrase_file(close)
    add_gateway(close)
    close.add_argument("--strict", action="store_true", help="sign nothing if the relays differ")
    close.add_argument("--json", action="store_true", help="print JSON, with the rules")


def _close(arguments: argparse.Namespace) -> int:
    name = chosen_namespace(arguments)
    key = open_key(arguments.key, arguments.passphrase_file)
    with ExitStack() as stack:
        clients = each_relay(arguments, stack)
        policies = {url: _settled_policy(client, name, url) for url, client in clients.items()}
        first, policy = next(iter(policies.items()))
        for url, other in policies.items():
            if other != policy:
                what = f"the relay has another policy in force than {first}"
                raise UsageError(what, where=url, hint="wait until `luxrelay policy show` agrees")
        if not identity_access(policy.owner, key.public_field):
            raise UsageError("the signing key is not the policy's owner", where=str(arguments.key))
        closure = _survey(
            clients, verified_policy(clients, name, key), policy, strict=arguments.strict
        )
        require_room(closure.part_count, PARTS_MAX - parts_used(clients, name))
        answer = _publish_closure(clients, closure, key, name)
    print(
        f"closed the lanes that version {policy.version} does not list; "
        f"{len(closure.listed):,} messages at {len(clients)} relays stay valid",
        file=sys.stderr,
    )
    print_versions(arguments, answer)
    return 0


def each_relay(arguments: argparse.Namespace, stack: ExitStack) -> dict[str, RelayClient]:
    """Return a client for each relay, without failover: a silent relay may have an only copy."""
    relays = chosen_relays(arguments)
    clients = {
        url: stack.enter_context(replace(relays, url=url, fallbacks=()).client())
        for url in relays.urls
    }
    for client in clients.values():
        client.checks = Checks(signatures=False)  # listing a forged message makes nothing valid
    return clients


def verified_policy(
    clients: Mapping[str, RelayClient], name: NamespaceId, key: SigningKey
) -> OwnerPolicy:
    """Return what the owner has signed: a relay must not choose what it signs next."""
    known = OwnerPolicy(name, sender_address(key.public_field))
    for client in clients.values():
        network = str(client.described("/v1/limits")["network"])
        cursor = b""
        for _ in range(PAGES_MAX):
            page = client.call(policy_page(name, cursor))
            known = known.merged(page.documents, network)
            cursor = page.cursor
            if not page.has_more:
                break
    return known


def parts_used(clients: Mapping[str, RelayClient], name: NamespaceId) -> int:
    """Return how many parts the topic's complete closures and its retirements have at least."""
    try:
        return max(
            sum(parts_for(each["messages"]) for each in answer.get("closures", ()))
            + len(answer.get("retirements", ()))
            for answer in (client.policy(name) for client in clients.values())
        )
    except (LookupError, TypeError) as error:
        raise ClientRemoteError("the answer is not a policy", where="closures") from error


def require_room(needed: int, available: int) -> None:
    """Refuse a closure that does not fit: its first parts would use up the rest for good."""
    if needed > available:
        raise PolicyError(
            f"this needs {needed:,} of the topic's {PARTS_MAX} closure parts, and "
            f"{max(0, available)} are available; nothing was published",
            where="closure",
            hint="a closure needs fewer when more of the messages have expired",
        )


def _publish_closure(
    clients: Mapping[str, RelayClient], closure: Closure, key: SigningKey, name: NamespaceId
) -> dict[str, Any]:
    """Sign a closure and give it to every relay; return what the last says of the policy."""
    network = str(next(iter(clients.values())).described("/v1/limits")["network"])
    documents = (each.encode() for each in closure.sign(key, network, name))
    while group := list(islice(documents, DOCUMENTS_MAX // 8)):  # within a request's size
        for client in clients.values():
            answer = client.publish_policy(name, group)
    return answer


def _settled_policy(client: RelayClient, name: NamespaceId, url: str) -> NamespacePolicy:
    """Return the policy in force at a relay that no longer admits anything under an earlier one."""
    answer = client.policy(name)
    try:
        policies, hashes = answer["policies"], answer["policyHashes"]
        if not policies:
            raise UsageError("no signed policy is in force at the relay", where=url)
        if len(hashes) > 1:
            hint = "close the lanes a minute after the version's start"
            raise UsageError("the earlier version is still in its grace", where=url, hint=hint)
        return policy_from_json(policies[0])
    except (LookupError, TypeError) as error:
        raise ClientRemoteError("the answer is not a policy", where=url) from error


def _survey(
    clients: Mapping[str, RelayClient], known: OwnerPolicy, policy: NamespacePolicy, *, strict: bool
) -> Closure:
    """Return the closure that keeps valid what the relays hold or have held."""
    name = known.topic
    surveys = {url: _closing(client, known, policy) for url, client in clients.items()}
    ids = [set(held) for held, _ in surveys.values()]
    common = set.intersection(*ids)
    listed = common if strict else set.union(*ids)
    since_ms, floors = 0, dict[bytes, int]()
    # Afterwards, so that these cover what has expired meanwhile.
    for url, (held, staying) in surveys.items():
        window_ms = clients[url].head(name).window_start_ms
        if count := sum(x not in common and time_ms >= window_ms for x, time_ms in held.items()):
            what = f"the relay has {count:,} messages of unlisted senders that another relay lacks"
            if strict:
                hint = "let the relays catch up, or leave out one that you do not trust"
                raise UsageError(what, where=url, hint=hint)
            sys.stderr.write(f"warning: {what}; {url}; they are listed, which --strict prevents\n")
        since_ms = max(since_ms, window_ms)
        for head in clients[url].heads(name):
            lane = head.namespace_id
            if head.floor_seq and head.latest_timestamp >= since_ms and lane not in staying:
                floors[lane] = max(head.floor_seq, floors.get(lane, 0))
    return Closure(policy.policy_hash, since_ms, floors, frozenset(listed))


def _closing(
    client: RelayClient, known: OwnerPolicy, policy: NamespacePolicy
) -> tuple[dict[bytes, float], set[bytes]]:
    """Return the timestamps of a relay's messages that need listing, by id, and its open lanes."""
    policy_hash, held, staying = policy.policy_hash, dict[bytes, float](), set[bytes]()
    name = known.topic
    lanes = {head.namespace_id for head in client.heads(name)}
    for lane in lanes:
        for header in (each.header for each in client.messages(Query(namespace_id=lane))):
            if stays_open(header, policy):
                if lane != name and _is_free(policy):
                    staying.add(lane)  # it has one sender
                    break
            elif header.policy_hash != policy_hash and not _is_retired(header, known):
                held[header.content_id] = header.timestamp
    for header in table_headers(client, name):
        is_closed = not stays_open(header, policy) and header.policy_hash != policy_hash
        if is_closed and not _is_retired(header, known):
            held[header.content_id] = header.timestamp
    losers = (content_id for _, content_id in displaced(client, lanes - staying))
    return dict.fromkeys(losers, math.inf) | held, staying


def _is_retired(header: MsgHeader, known: OwnerPolicy) -> bool:
    """Whether a retirement decides on a message already."""
    own = known.retirements.get(header.sender_address, ())
    return any(each.messages and header.seq <= each.last_seq for each in own)


def displaced(client: RelayClient, lanes: Container[bytes]) -> Iterator[tuple[int, bytes]]:
    """Yield sequence and content id of the lanes' messages that lost their slot and are kept."""
    query = ""
    while True:
        page = client.described(f"/v1/displaced{query}")
        try:
            for each in page["displaced"]:
                query = f"?after={from_hex(each['digest']).hex()}"
                if from_hex(each["namespaceId"]) in lanes:
                    yield int(each["seq"]), from_hex(each["contentId"])
            if not (page["hasMore"] and page["displaced"]):
                return
        except (LookupError, TypeError, ValueError) as error:
            raise ClientRemoteError("the answer is no list", where="/v1/displaced") from error


def table_headers(client: RelayClient, topic: NamespaceId) -> Iterator[MsgHeader]:
    """Yield the messages of a topic's table, if it has one; the log may have lost them."""
    page = TablePage(more=True)
    while page.more:
        try:
            page = client.call(tables.page(topic, page.cursor, 0))
        except ClientRefusedError as error:
            if error.status in {404, 409}:
                return
            raise
        for entry in page.entries:
            yield from (each.header for each in decode_records(entry.message, client.checks))


def _is_free(policy: NamespacePolicy) -> bool:
    """Whether the sender alone decides if the policy admits a message."""
    return policy.prepaid_issuers is None and not policy.tfhe_orch
