"""cluster init: the configurations, keys and common token of relays that name each other."""

import argparse
import re
import secrets
import shlex
import shutil
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from luxrelay import __version__
from luxrelay.base.os import fs
from luxrelay.base.os.files import make_folder, sync_folder, write_whole
from luxrelay.bus.changes.change import OPERATOR_KEY_FILE
from luxrelay.bus.model.groups import DEAD_LETTERS, GROUP_NAME, GROUP_NAME_RULE
from luxrelay.cli.cluster import adopt as _cluster_adopt
from luxrelay.cli.cluster import certificates as _cluster_certificates
from luxrelay.cli.cluster import changes as _cluster_changes
from luxrelay.cli.cluster import retire as _cluster_retire
from luxrelay.cli.cluster import roster as _cluster_roster
from luxrelay.cli.options.arguments import SubParsers, add_command, local_path, whole_number
from luxrelay.cli.process.output import print_json, printable, table
from luxrelay.client.connection import RELAYS_MAX
from luxrelay.errors import ConfigError, UsageError
from luxrelay.keyfile import create_key_file, read_key_file, read_or_create
from luxrelay.node.cluster.erasure.order_file import ERASE_KEY_FILE
from luxrelay.node.config.loading import NodeConfig, load_config
from luxrelay.node.config.retention import bounds_text
from luxrelay.node.core.access.tokens import TOKENS_FILE, TokenFile
from luxrelay.node.core.topics.hosted import HostedNamespace
from luxrelay.node.deployment.authority import CERTIFICATE_DAYS
from luxrelay.node.deployment.certificates import CertificateHolder, create
from luxrelay.node.deployment.compose import compose_deployment, compose_relays
from luxrelay.node.deployment.containers import DATA_DIR, SPARE_VOLUME, Deployment
from luxrelay.node.deployment.folder import grown_file
from luxrelay.node.deployment.kubernetes import kubernetes_deployment, kubernetes_relays
from luxrelay.node.deployment.plan import (
    APP_TOKEN_FILE,
    AUTHORITY_FILE,
    CONFIG_FILE,
    KEYS_FOLDER,
    LOOPBACK,
    PORT_STEP,
    ClusterPlan,
    PlannedRelay,
    plan_relays,
)
from luxrelay.node.folder import IDENTITY_FILE, peer_id_of
from luxrelay.node.policies import hosted_of

_RELAYS: Final = 3
_DATA_DIR: Final = Path("data")
_IMAGE: Final = f"luxrelay:{__version__}"


def register(commands: SubParsers) -> None:
    """Add the command."""
    cluster = commands.add_parser(
        "cluster", help="set up and change relays that replicate each other"
    )
    actions = cluster.add_subparsers(dest="action", metavar="ACTION", required=True)
    _register_init(actions)
    _cluster_changes.register(actions)
    _cluster_retire.register(actions)
    _cluster_adopt.register(actions)
    _cluster_certificates.register(actions)


def _register_init(actions: SubParsers) -> None:
    init = add_command(
        actions,
        "init",
        "write the configurations and keys of relays that replicate each other, and a token that "
        "all of them accept",
        "luxrelay cluster init --relays 3 --topic /chat/1/room",
        _init,
    )
    init.add_argument(
        "--topic",
        action="append",
        default=[],
        metavar="TEXT",
        help="content topic that every relay carries; repeatable",
    )
    init.add_argument(
        "--pattern",
        action="append",
        default=[],
        metavar="PATTERN",
        help="carry every topic that matches: * is one part of the path and a last ** the rest, as "
        "in '/fleet/**'; repeatable",
    )
    init.add_argument(
        "--queue",
        action="append",
        type=_queue,
        default=[],
        metavar="TOPIC=GROUP",
        help="topic that is a work queue for a consumer group, with a topic for its dead letters; "
        "both keep messages for a week; repeatable",
    )
    init.add_argument(
        "--from",
        dest="source",
        type=local_path,
        metavar="FILE",
        help="grow the lone relay of this file: it becomes relay-1, with its data, identity and "
        "tokens, and all relays get its topics and settings",
    )
    where = init.add_mutually_exclusive_group()
    where.add_argument(
        "--relays",
        type=whole_number(1, RELAYS_MAX),
        metavar="N",
        help=f"number of relays, on this machine's loopback or in containers (default {_RELAYS})",
    )
    where.add_argument(
        "--host",
        action="append",
        metavar="HOST",
        help="host name or IP address of one relay; give it once for each relay",
    )
    _add_platforms(init)
    _cluster_roster.add_options(init)
    init.add_argument(
        "--port",
        type=whole_number(1, 65_535),
        default=9643,
        metavar="N",
        help=(
            "port of the gateway; three below it and one above are used too, and each further "
            f"relay of a host adds {PORT_STEP} (default %(default)s)"
        ),
    )
    init.add_argument(
        "--network", default="devnet", metavar="NAME", help="network name (default %(default)s)"
    )
    init.add_argument(
        "--data-dir",
        type=local_path,
        default=_DATA_DIR,
        metavar="FOLDER",
        help="each relay's data folder; a relative one is beside its file (default %(default)s)",
    )
    init.add_argument(
        "--tls",
        action="store_true",
        help="make certificates for the relays and Spark, and use TLS on loopback too; other "
        "hosts and containers always do",
    )
    init.add_argument(
        "--out",
        type=local_path,
        default=Path("cluster"),
        metavar="FOLDER",
        help="a new or empty folder (default %(default)s)",
    )
    init.add_argument("--json", action="store_true", help="print JSON")


def _add_platforms(init: argparse.ArgumentParser) -> None:
    platform = init.add_mutually_exclusive_group()
    platform.add_argument(
        "--compose", action="store_true", help="also write the files for Docker Compose"
    )
    platform.add_argument(
        "--kubernetes",
        type=_namespace,
        metavar="NAMESPACE",
        help="also write the files for this namespace of a Kubernetes cluster",
    )
    init.add_argument(
        "--image", type=_image, metavar="NAME", help=f"the containers' image (default {_IMAGE})"
    )


def _namespace(text: str) -> str:
    if not re.fullmatch(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", text):
        raise argparse.ArgumentTypeError("expected up to 63 of a-z 0-9, and inner hyphens")
    return text


def _image(text: str) -> str:
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._/:@-]{0,511}", text):
        raise argparse.ArgumentTypeError(f"expected a name such as example.org/{_IMAGE}")
    return text


def _queue(text: str) -> tuple[str, str]:
    topic, _, group = text.rpartition("=")
    if not topic or not GROUP_NAME.fullmatch(group):
        raise argparse.ArgumentTypeError(f"expected TOPIC=GROUP; a group has {GROUP_NAME_RULE}")
    return topic, group


def _init(arguments: argparse.Namespace) -> int:
    queues: dict[str, list[str]] = {}
    for topic, group in dict.fromkeys(arguments.queue):
        queues.setdefault(topic, []).append(group)
    topics = [*arguments.topic, *(x + end for x in queues for end in ("", DEAD_LETTERS))]
    lone = _lone_relay(arguments, topics)
    if not (topics or arguments.pattern or arguments.share or arguments.roster or lone):
        hint = "give --topic or --queue, or --pattern '**' for every topic"
        raise UsageError("a topic is required", where="--topic", hint=hint)
    in_containers = bool(arguments.compose or arguments.kubernetes)
    relays = _in_containers(arguments) if in_containers else _on_hosts(arguments)
    plan = ClusterPlan(
        relays=relays,
        topics=list(dict.fromkeys(topics)),
        queues=queues,
        patterns=list(dict.fromkeys(arguments.pattern)),
        network=arguments.network,
        network_id=secrets.token_hex(16),
        data_dir=DATA_DIR if in_containers else str(arguments.data_dir),
        tls=arguments.tls or not relays[0].is_local,
        in_containers=in_containers,
        spare_dir=SPARE_VOLUME if in_containers else "",
    )
    plan = _cluster_roster.joined(plan, arguments)
    if lone is not None:
        config = lone.config
        named = [each.content_topic for each in config.namespaces if each.content_topic]
        named += [each.content_topic for each in lone.followed if each.content_topic]
        plan = replace(plan, topics=named, patterns=config.patterns)
        plan = replace(plan, network=config.network, network_id=config.network_id)
    deployment = _deployment(plan, arguments)
    peer_ids = _write_whole(plan, deployment.files if deployment else {}, arguments.out, lone)
    _cluster_roster.copy_roster(plan, arguments)
    _report(plan, deployment, peer_ids, arguments)
    return 0


class _LoneRelay(NamedTuple):
    path: Path
    config: NodeConfig
    followed: Sequence[HostedNamespace]
    """What its operator has had it follow at run time."""


def _lone_relay(arguments: argparse.Namespace, topics: list[str]) -> _LoneRelay | None:
    """Return the relay of ``--from``, if that is given."""
    if arguments.source is None:
        return None
    if topics or arguments.pattern or arguments.compose or arguments.kubernetes:
        what = "a relay that grows keeps its topics, and stays on its machine"
        raise UsageError(
            what, where="--from", hint="leave out the options of topics and containers"
        )
    config = load_config(arguments.source)
    if config.gossip_peers or config.sync_peers:
        hint = "`luxrelay cluster add` adds a relay to a cluster"
        raise UsageError("the relay has peers already", where=str(arguments.source), hint=hint)
    followed = [each for each in hosted_of(config).entries() if each.origin == "call"]
    return _LoneRelay(arguments.source, config, followed)


def _on_hosts(arguments: argparse.Namespace) -> list[PlannedRelay]:
    if arguments.image:
        hint = "add --compose or --kubernetes"
        raise UsageError("only containers have an image", where="--image", hint=hint)
    hosts = arguments.host or [LOOPBACK] * (arguments.relays or _RELAYS)
    if not (1 if arguments.roster else 2) <= len(hosts) <= RELAYS_MAX:
        raise UsageError(
            f"2 to {RELAYS_MAX} hosts are expected, not {len(hosts)}",
            where="--host" if arguments.host else "--relays",
            hint="give --host once for each relay; `luxrelay node init` sets up a single one",
        )
    return plan_relays(hosts, arguments.port)


def _in_containers(arguments: argparse.Namespace) -> list[PlannedRelay]:
    if arguments.host or arguments.data_dir != _DATA_DIR:
        raise UsageError(
            "a relay in a container gets its name and its volume from the platform",
            where="--host" if arguments.host else "--data-dir",
            hint="leave the option out",
        )
    if (count := arguments.relays or _RELAYS) < 2:
        raise UsageError("a cluster in containers has two relays or more", where="--relays")
    if arguments.compose:
        return compose_relays(count, arguments.port)
    return kubernetes_relays(count, arguments.port, arguments.kubernetes)


def _deployment(plan: ClusterPlan, arguments: argparse.Namespace) -> Deployment | None:
    image = arguments.image or _IMAGE
    if arguments.kubernetes:
        return kubernetes_deployment(plan, image, arguments.kubernetes)
    return compose_deployment(plan, image) if arguments.compose else None


def _write_whole(
    plan: ClusterPlan, files: Mapping[str, str], out: Path, lone: _LoneRelay | None
) -> dict[str, str]:
    """Make the folder, complete or not at all; return the peer ids by name."""
    try:
        if fs.exists(out) and any(out.iterdir()):
            raise UsageError(
                "the folder is not empty, and keys are never replaced",
                where=str(out),
                hint="give another with --out",
            )
        parent = out.resolve().parent
        make_folder(parent)
        draft = Path(tempfile.mkdtemp(prefix=".cluster.", dir=parent))
        try:
            peer_ids = _write(plan, draft, lone)
            for name, text in files.items():
                write_whole(draft / name, text.encode())
            if fs.exists(out):  # it may be the working directory or a mount point, so it stays
                for entry in draft.iterdir():
                    shutil.move(entry, out)
            else:
                draft.rename(out)
            sync_folder(parent)
        finally:
            shutil.rmtree(draft, ignore_errors=True)
    except OSError as error:
        raise ConfigError(f"cannot write the folder: {error.strerror}", where=str(out)) from error
    return peer_ids


def _write(plan: ClusterPlan, out: Path, lone: _LoneRelay | None) -> dict[str, str]:
    erase_key = read_or_create(out / ERASE_KEY_FILE).public_field
    earlier = lone.config.erase_keys if lone else ()  # the new relays must take its orders
    plan, peer_ids = replace(plan, erase_keys=[x.hex() for x in (*earlier, erase_key)]), {}
    operator_key = read_or_create(out / OPERATOR_KEY_FILE).public_field
    earlier = lone.config.operator_keys if lone else ()  # and its changes
    plan = replace(plan, operator_keys=[x.hex() for x in (*earlier, operator_key)])
    first, *others = (out / relay.name / KEYS_FOLDER for relay in plan.relays)
    if lone is not None:
        make_folder(first)
        create_key_file(
            first / IDENTITY_FILE, read_key_file(lone.config.tokens_dir / IDENTITY_FILE)
        )
        if fs.exists(kept := lone.config.tokens_dir / TOKENS_FILE):
            write_whole(first / TOKENS_FILE, kept.read_bytes())
    for relay in plan.relays:
        make_folder(keys := out / relay.name / KEYS_FOLDER)
        peer_ids[relay.name] = peer_id_of(read_or_create(keys / IDENTITY_FILE))
    tokens = TokenFile(first, lone.config.gateway.tokens_max if lone else 1)
    token, _ = tokens.new("app", ("read", "publish"), time.time_ns() // 1_000_000)
    write_whole(out / APP_TOKEN_FILE, f"{token}\n".encode())
    for keys in () if plan.in_containers else others:  # containers mount the first relay's
        write_whole(keys / TOKENS_FILE, (first / TOKENS_FILE).read_bytes())
    if plan.tls:
        holders = [CertificateHolder.relay(each, out / each.name) for each in plan.relays]
        create(out, [*holders, CertificateHolder.spark(out)], datetime.now(UTC))
    for relay in plan.relays:
        path = out / relay.name / CONFIG_FILE
        text = plan.configuration(relay, peer_ids)
        if lone is not None:
            data_dir = lone.config.data_dir if relay is plan.relays[0] else None
            text = grown_file(lone.path, text, path.parent, data_dir, lone.followed)
        write_whole(path, text.encode())
        try:
            load_config(path)
        except ConfigError as error:
            options = "--network, --topic, --pattern, --share and --data-dir"
            hint = f"{error.hint.rstrip('.')}; see {options}"
            raise UsageError(error.what, hint=hint) from error  # without the draft's path
    return peer_ids


def _report(
    plan: ClusterPlan,
    deployment: Deployment | None,
    peer_ids: dict[str, str],
    arguments: argparse.Namespace,
) -> None:
    out: Path = arguments.out
    rows = [
        (each.name, plan.url(each), peer_ids[each.name], str(out / each.name / CONFIG_FILE))
        for each in plan.relays
    ]
    sync = [each.sync_address() for each in plan.relays]
    spark = _cluster_certificates.spark_options(out, sync, tls=plan.tls)
    if arguments.json:
        names = ("name", "gateway", "peerId", "config")
        print_json(
            {
                "relays": [dict(zip(names, row, strict=True)) for row in rows],
                "tokenFile": str(out / APP_TOKEN_FILE),
                "caFile": str(out / AUTHORITY_FILE) if plan.tls else None,
                "spark": spark,
                **({"addresses": _cluster_roster.addresses(plan, peer_ids)} if plan.roster else {}),
                **(_described(deployment, out) if deployment else {}),
            }
        )
        return
    print(table(("relay", "gateway", "peer id"), [row[:3] for row in rows]))
    lines = ["", *f"Messages are kept {bounds_text(load_config(Path(rows[0][3])))}.".splitlines()]
    gateways = [row[1] for row in rows]
    lines += _cluster_roster.next_steps(plan, peer_ids, out)
    if deployment is None:
        local = plan.relays[0].is_local
        start = (
            "Start each relay:" if local else "Copy each relay's folder to its host, and start it:"
        )
        lines += ["", f"Stop the relay of {arguments.source}."] * bool(arguments.source)
        lines += ["", start, *(f"  luxrelay node run --config {shlex.quote(x[3])}" for x in rows)]
        lines += ["Then, for an application:"]
    else:
        gateways = [*deployment.published] or gateways
        start = " && ".join([f"cd {shlex.quote(str(out))}", *deployment.start])
        lines += ["", "Start the relays:", f"  ({start})"]
        where = "on this machine" if deployment.published else "in the Kubernetes cluster"
        lines += [f"Then, for an application {where}:"]
    if plan.tls:
        lines += [f"  export LUXRELAY_CA_FILE={shlex.quote(str(out.absolute() / AUTHORITY_FILE))}"]
    urls, token = ",".join(gateways), str(out / APP_TOKEN_FILE)
    lines += [f"  luxrelay context add cluster {shlex.join((urls, '--token-file', token))}"]
    lines += ["  luxrelay context use cluster"]
    matched = (re.sub(r"\*+", "first", x) for x in (*plan.share, *plan.patterns))
    topic = [*plan.topics, *matched, "TOPIC"][0]
    lines += [f"  luxrelay pub {shlex.quote(topic)} hello"]
    lines += [
        f"{out / OPERATOR_KEY_FILE} is for `luxrelay topic` and `luxrelay token`, and",
        f"{out / ERASE_KEY_FILE} for what deletes messages; keep both off the relays.",
    ]
    if plan.tls:
        lines += _cluster_certificates.spark_lines(spark)
        lines.append(
            f"The certificates last {CERTIFICATE_DAYS} days. `luxrelay cluster renew` needs this "
            "folder and its ca.key; keep that off the relays."
        )
    print("\n".join(map(printable, lines)))


def _described(deployment: Deployment, out: Path) -> dict[str, list[str]]:
    return {"files": [str(out / x) for x in deployment.files], "published": [*deployment.published]}
