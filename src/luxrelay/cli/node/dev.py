"""dev: one relay on loopback that carries every topic, with a token and a context.

Its folder holds an ordinary configuration, which is written once and may be edited.
"""

import argparse
import os
import secrets
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from luxrelay.base.gate import is_loopback
from luxrelay.base.os import fs
from luxrelay.base.os.files import make_folder, write_whole
from luxrelay.base.parsing.textfile import read_text
from luxrelay.bus.topics.patterns import EVERY_NAME
from luxrelay.cli.options.arguments import SubParsers, add_command, local_path, whole_number
from luxrelay.cli.process.loading import lasting_imports
from luxrelay.client.connection import Contexts, RelayContext, _user_folder, file_errors
from luxrelay.errors import GatewayError, LuxRelayError, UsageError
from luxrelay.keyfile import read_or_create
from luxrelay.node.changes.topics import as_written
from luxrelay.node.cluster.erasure.order_file import ERASE_KEY_FILE
from luxrelay.node.config.loading import NodeConfig, load_config, unknown_variables
from luxrelay.node.config.retention import bounds_text
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import DataFolder, RuntimeInfo
from luxrelay.node.store.topic_rules import TopicRule

_PORT: Final = 9643
_OFFSETS: Final = range(-3, 4)
"""The ports of the seven listeners, relative to the gateway's, in the order of the file."""
_TOKEN_BYTES_MAX: Final = 4096
_NETWORK_ID_FILE: Final = "network-id"
"""A separate file: the data folder may be lost, and the configuration may be replaced."""
_LOCAL_PAGES: Final = tuple(
    f"{scheme}://{host}:*"
    for scheme in ("http", "https")
    for host in ("localhost", "127.0.0.1", "[::1]")
)
_LISTENERS: Final = b"[gossip]"
"""Where the part of the file begins that has the ports."""
_CONFIG: Final = """\
# Written once by `luxrelay dev`; edit it and start again. `luxrelay node init` shows every key.
[node]
name = "dev"
data_dir = "data"
log_level = "warning"
packs = true
pack_format = 2

[store]

[gossip]
listen = ["/ip4/127.0.0.1/tcp/{}"]
carry = "open"

[sync]
listen = "127.0.0.1:{}"
allow_publish = true
allow_handoff = true
known_hosts = ["127.0.0.1"]

[http]
listen = "127.0.0.1:{}"

[gateway]
listen = "127.0.0.1:{}"
admin_listen = "127.0.0.1:{}"
grpc_listen = "127.0.0.1:{}"
grpc_admin_listen = "127.0.0.1:{}"
"""


def register(commands: SubParsers) -> None:
    """Add the command."""
    parser = add_command(
        commands,
        "dev",
        "run a local development relay and make it the current context",
        "luxrelay dev",
        _run,
    )
    parser.add_argument("--name", default="dev", help="name of its context (default %(default)s)")
    parser.add_argument(
        "--dir",
        type=local_path,
        metavar="FOLDER",
        help="folder of its configuration, token and messages "
        "(default: $XDG_DATA_HOME/luxrelay/relays/NAME)",
    )
    parser.add_argument(
        "--port",
        type=whole_number(0, 65_532),
        metavar="N",
        help=(
            "port of the gateway; the three ports below and above it are used too; 0 picks free "
            f"ones (default: the previous run's, initially {_PORT})"
        ),
    )


def _text(port: int) -> bytes:
    return _CONFIG.format(*(port and port + offset for offset in _OFFSETS)).encode()


def _run(arguments: argparse.Namespace) -> int:
    with lasting_imports():
        from luxrelay.node.node import run_node  # noqa: PLC0415  libp2p takes seconds to import

    Contexts.read().put(arguments.name, RelayContext("localhost"))  # fails before anything is made
    folder = arguments.dir or (
        _user_folder("XDG_DATA_HOME", "~/.local/share") / "relays" / arguments.name
    )
    path = folder / "relay.toml"
    with file_errors(path, "the configuration"):
        _configure(path, arguments.port)

    def with_own_key(config: NodeConfig) -> NodeConfig:
        keys = config.erase_keys or (read_or_create(path.with_name(ERASE_KEY_FILE)).public_field,)
        return replace(config, erase_keys=keys)

    def read() -> NodeConfig:
        config = _with_local_readers(load_config(path, os.environ, add_defaults=with_own_key))
        config = _with_every_name(_with_local_pages(config))
        network_id = config.network_id or _network_id(path.with_name(_NETWORK_ID_FILE))
        return replace(config, kzg=config.kzg or "auto", network_id=network_id)

    config = read()
    if not config.gateway.listen:
        raise UsageError("the gateway is off", where=str(path), hint="set gateway.listen")
    token = _token(path.with_name("token"), config)
    try:
        return run_node(
            config,
            read,
            early=arguments.early,
            doubts=unknown_variables(os.environ),
            ready=lambda runtime: _ready(arguments.name, path, config, token, runtime),
        )
    except LuxRelayError as error:
        if "cannot listen" in error.what:
            error.hint = (
                "another relay may be running there: give another --port, or 0 for free ones"
            )
        raise


def _with_local_readers(config: NodeConfig) -> NodeConfig:
    """Let the programs of this machine read without a token, unless the file says who may."""
    if "gateway.anonymous" in config.given:
        return config
    return replace(config, gateway=replace(config.gateway, anonymous="loopback"))


def _with_local_pages(config: NodeConfig) -> NodeConfig:
    """Accept the pages of this machine, unless the file lists origins or opens the gateway."""
    gateway = config.gateway
    if gateway.cors_origins or not is_loopback(gateway.listen.rpartition(":")[0]):
        return config
    return replace(config, gateway=replace(gateway, cors_origins=_LOCAL_PAGES))


def _with_every_name(config: NodeConfig) -> NodeConfig:
    """Carry named topics by the pattern ``**``, unless the file has patterns or peers.

    A relay alone has no use for meshes, of which it could keep only ``gossip.followed_max``.
    """
    has_peers = config.gossip_peers or config.sync_peers or config.peering.bootstrap
    config = as_written(config)  # the relay adds the changes again
    if config.patterns or has_peers or config.following.carry != "open":
        return config
    patterns = (TopicRule(EVERY_NAME.text),)
    return replace(config, topic_rules=replace(config.topic_rules, patterns=patterns))


def _configure(path: Path, port: int | None) -> None:
    """Write the file, or change its ports unless somebody has edited that part."""
    if port and port + _OFFSETS[0] < 1:
        raise UsageError("there are no three ports below it", where="--port")
    if fs.exists(path):
        known = int(load_config(path).gateway.listen.rpartition(":")[2] or 0)
        if port is None or port == known:
            return
        head, heading, listeners = path.read_bytes().partition(_LISTENERS)
        if listeners != _text(known).partition(_LISTENERS)[2]:
            raise UsageError(
                f"the file was edited and has port {known}",
                where=str(path),
                hint="change the ports there, or give another --name",
            )
        write_whole(path, head + heading + _text(port).partition(_LISTENERS)[2])
        return
    make_folder(path.parent)
    # Not for a store that is older than this file: its senders know it without an id.
    if not fs.exists(path.with_name("data")):
        write_whole(path.with_name(_NETWORK_ID_FILE), f"{secrets.token_hex(16)}\n".encode())
    write_whole(path, _text(_PORT if port is None else port))


def _network_id(path: Path) -> str:
    """Return the id that the first run has drawn; empty in a folder without one."""
    with file_errors(path, "the network id"), suppress(FileNotFoundError):
        return bytes.fromhex(read_text(path, _TOKEN_BYTES_MAX)).hex()
    return ""


def _token(path: Path, config: NodeConfig) -> str:
    """Return the token of the last run while it holds, else a new one."""
    DataFolder(config.data_dir, config.keys_dir).identity()
    tokens = TokenFile(config.tokens_dir, config.gateway.tokens_max)
    now_ms = time.time_ns() // 1_000_000
    with file_errors(path, "the token"):
        with suppress(FileNotFoundError, GatewayError):
            text = read_text(path, _TOKEN_BYTES_MAX, private=True).strip()
            tokens.caller(text, now_ms, time.monotonic())
            return text
        text, _ = tokens.new("dev", ("read", "publish", "admin"), now_ms)
        write_whole(path, f"{text}\n".encode())
    return text


def _ready(name: str, path: Path, config: NodeConfig, token: str, runtime: RuntimeInfo) -> None:
    scheme = "https://" if config.gateway.tls_certificate else "http://"
    url, admin = scheme + runtime.gateway, runtime.admin and scheme + runtime.admin
    key = path.with_name(ERASE_KEY_FILE).absolute()
    key_file = str(key) if fs.exists(key) else ""
    context = RelayContext(url, token, admin=admin, sync=runtime.sync, key_file=key_file)
    with Contexts.changed() as contexts:
        contexts.put(name, context)
        before, contexts.current = contexts.current, name
    instead = f" instead of {before}" if before not in {"", name} else ""
    shown = {
        "gateway": url,
        "dashboard": f"{url}/",
        "token": token,
        "admin": runtime.admin,
        "gRPC": runtime.grpc,
        "sync": runtime.sync,
        "gossip": " ".join(runtime.gossip),
        "metrics": f"http://{runtime.http}/metrics",
        "messages": f"kept {bounds_text(config)}".replace("\n", "\n" + 11 * " "),
        "config": path,
        "context": f"{name}, the current one{instead} ({Contexts.path()})",
    }
    for label, value in shown.items():
        print(f"{label:<10} {value}")
    print("\nready; Ctrl-C stops it. In another terminal:")
    print("  luxrelay pub /chat/1/room hello\n  luxrelay sub /chat/1/room", flush=True)
