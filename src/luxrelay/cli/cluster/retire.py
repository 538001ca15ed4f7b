"""cluster retire: ending a relay's responsibility before it is removed or wiped."""

import argparse
import os
from pathlib import Path
from typing import Any, Final

from luxrelay.base.os.files import sync_folder, write_whole
from luxrelay.base.times import utc_text
from luxrelay.cli.cluster.changes import print_lines, writing
from luxrelay.cli.options.arguments import (
    SubParsers,
    add_command,
    add_timeout,
    local_path,
    whole_number,
)
from luxrelay.cli.options.running_relay import status_of
from luxrelay.cli.process.deadline import Deadline
from luxrelay.cli.process.output import print_json
from luxrelay.errors import UsageError
from luxrelay.node.config.loading import NodeConfig, load_config
from luxrelay.node.core.resolved.retirement import RETIRED_FILE
from luxrelay.node.folder import STORE_FOLDER
from luxrelay.node.policies import hosted_of

_AGAIN_S: Final = 0.5
_YOUNG_STORES: Final = (
    "the other relays have its messages, but cannot answer for periods before {} UTC, when their "
    "stores began. Keep it until your jobs and your archive have closed those periods; this says "
    "yes 48 hours after that time"
)
_LAST_RELAY: Final = (
    "It is the last relay of its cluster. Its private topics, groups and erasure orders go with "
    "its store, and so do its answers on earlier periods."
)


def register(actions: SubParsers) -> None:
    """Add the action."""
    parser = add_command(
        actions,
        "retire",
        "have a running relay refuse publishers and hand over its messages, so that its removal or "
        "a new disk is no possible loss; exit 1 if its peers have not confirmed that",
        "luxrelay cluster retire --config relay.toml",
        _retire,
    )
    parser.add_argument(
        "--config", type=local_path, required=True, metavar="FILE", help="the relay's TOML file"
    )
    parser.add_argument(
        "--wait-s",
        type=whole_number(0, 7 * 86_400),
        default=120,
        metavar="N",
        help="seconds to wait for its peers (default %(default)s)",
    )
    parser.add_argument("--undo", action="store_true", help="let it accept messages again")
    add_timeout(parser)
    parser.add_argument("--json", action="store_true", help="print JSON")


def _retire(arguments: argparse.Namespace) -> int:
    config = load_config(arguments.config, os.environ)
    order = config.data_dir / STORE_FOLDER / RETIRED_FILE
    if arguments.undo:
        _undo(order)
        objections, lines = list[str](), [f"{config.name} resumes once its cluster has heard"]
    else:
        _require_running(config)
        with writing(order.parent):
            write_whole(order, b"")
            # A relay does not start with a file of another user, such as root, in its folder.
            if (owner := order.parent.stat()).st_uid != order.lstat().st_uid:
                os.chown(order, owner.st_uid, owner.st_gid, follow_symlinks=False)
        deadline = Deadline(arguments.wait_s)
        while (objections := _objections(config, arguments.timeout_s)) and deadline.pause(_AGAIN_S):
            pass
        done = [f"yes: {config.name} is retired; stop it, then remove it or replace its disk"]
        done += [] if _retirement_of(config).get("successors") else [_LAST_RELAY]
        done += _followed_lines(config)
        stays = f"{config.name} refuses publishers meanwhile. Run this again, or with --undo."
        lines = [*(f"no: {each}" for each in objections), stays] if objections else done
    if arguments.json:
        print_json({"retired": not (arguments.undo or objections), "objections": objections})
    else:
        print_lines(lines)
    return 1 if objections else 0


def _followed_lines(config: NodeConfig) -> list[str]:
    followed = [each for each in hosted_of(config).entries() if each.origin == "call"]
    names = ", ".join(each.content_topic or each.namespace_id.hex() for each in followed)
    text = f"A new disk will not follow {names}; first run `luxrelay cluster adopt`."
    return [text] if followed else []


def _undo(order: Path) -> None:
    with writing(order.parent):
        order.unlink(missing_ok=True)
        sync_folder(order.parent)  # it fails on a machine that does not have the store


def _resolved_of(config: NodeConfig) -> dict[str, Any] | None:
    status = status_of(config.data_dir)
    return None if status is None else status.get("resolved", {})


def _retirement_of(config: NodeConfig) -> dict[str, Any]:
    return (_resolved_of(config) or {}).get("retired") or {}


def _require_running(config: NodeConfig) -> None:
    if _resolved_of(config) is None:
        hint = "run this on its machine while it runs; only then can it hand over its messages"
        raise UsageError(f"{config.name} does not answer", where=str(config.data_dir), hint=hint)


def _objections(config: NodeConfig, timeout_s: float | None) -> list[str]:
    """Return why the relay must not be removed yet."""
    from luxrelay.node.deployment.can_stop import can_stop  # noqa: PLC0415  the other actions need no gRPC

    if not (state := _retirement_of(config)):
        return [f"{config.name} has not said that it refuses publishers"]
    if state["only_listed"]:
        return ["the roster lists no other relay of this cluster; have the steward list one"]
    # With a roster this is how a firm leaves. Without one, nobody is left to confirm anything.
    if config.gossip_peers and config.consortium.roster is None and not state["successors"]:
        return ["the other relays of its cluster are retired too; run this with --undo at one"]
    if waiting := state["unconfirmed"]:
        return [f"{x} is down, or lacks messages" for x in waiting]
    # The peers have confirmed the headers, and fetch large payloads after those.
    has_peers = state["successors"] and config.sync_peers
    if has_peers and (objections := can_stop(config, 1, timeout_s).objections):
        return list(objections)
    if until_ms := state["sole_records_until_ms"]:
        return [_YOUNG_STORES.format(utc_text(until_ms))]
    return []
