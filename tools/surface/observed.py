"""The part of the surface that a running relay shows: routes, metrics and JSON documents."""

from __future__ import annotations

import io
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import chdir, contextmanager, redirect_stderr, redirect_stdout
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch
from urllib.request import ProxyHandler, build_opener

from luxrelay.cli.main import main
from surface.entries import Entry, Surface, words

DEADLINE_S = 300
CONFIG = """
node.data_dir = "data"
gossip.listen = ["/ip4/127.0.0.1/tcp/0"]
sync.listen = "127.0.0.1:0"
sync.allow_publish = true
http.listen = "127.0.0.1:0"
gateway.listen = "127.0.0.1:0"
gateway.admin_listen = "127.0.0.1:0"

[[namespace]]
content_topic = "/chat/1/room"
"""
WHILE_RUNNING = {
    "keys new": "alice.pem",
    "keys show": "alice.pem",
    "node check": "--config relay.toml",
    "publish": "--relay {sync} --key alice.pem --topic /chat/1/room hello",
    "subscribe": "--gateway {gateway} --topic /chat/1/room --after 0 --count 1",
    "query": "--relay {sync} --topic /chat/1/room --lanes",
    "head": "--relay {sync} --topic /chat/1/room",
}
AFTERWARDS = {
    "node token new": "--config relay.toml --scope read phone",
    "node token list": "--config relay.toml",
    "store stats": "data",
    "store verify": "data",
    "store gc": "data",
    "store repair": "data --out repaired",
    "sim list": "",
}
_DATA_KEY = re.compile(r"[0-9a-f]{16,}|12D3Koo\w+|\d+|.*\W.*")


def describe() -> Surface:
    """Run one relay on the loopback interface, use it, and return what was seen."""
    surface: Surface = {}
    with tempfile.TemporaryDirectory() as folder, chdir(folder), _environment(folder):
        with _relay() as addresses:
            for listener in ("gateway", "admin"):
                surface |= _routes(listener, json.loads(_get(addresses[listener], "/openapi.json")))
            for path in ("/status", "/healthz"):
                document = json.loads(_get(addresses["http"], path))
                surface[f"route http GET {path}"] = Entry(has=words(_shape(document)))
            exposed = re.findall(r"# TYPE (\w+) (\w+)", _get(addresses["http"], "/metrics"))
            surface["route http GET /metrics"] = Entry(has=words(map(":".join, exposed)))
            surface |= _outputs(WHILE_RUNNING, addresses)
        surface |= _outputs(AFTERWARDS, {})
    return surface


@contextmanager
def _environment(folder: str) -> Iterator[None]:
    """Keep the user's contexts, tokens and settings out."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith("LUXRELAY_")}
    with patch.dict(os.environ, kept, clear=True, XDG_CONFIG_HOME=folder, XDG_DATA_HOME=folder):
        yield


@contextmanager
def _relay() -> Iterator[dict[str, str]]:
    Path("relay.toml").write_text(CONFIG, encoding="utf-8")
    runtime, log = Path("data/runtime.json"), Path("relay.log")
    command = [sys.executable, "-m", "luxrelay", "node", "run", "--config", "relay.toml"]
    with log.open("wb") as errors, subprocess.Popen(command, stderr=errors) as relay:
        try:
            deadline = time.monotonic() + DEADLINE_S
            while not (runtime.exists() and _is_ready(json.loads(runtime.read_bytes()))):
                if relay.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError(f"the relay did not start:\n{log.read_text('utf-8')}")
                time.sleep(0.05)
            yield json.loads(runtime.read_bytes())
            relay.terminate()
            relay.wait(DEADLINE_S)
        finally:
            relay.kill()


def _is_ready(addresses: dict[str, str]) -> bool:
    try:
        _get(addresses["http"], "/healthz")
    except OSError:
        return False
    return True


def _get(address: str, path: str) -> str:
    with build_opener(ProxyHandler({})).open(f"http://{address}{path}", None, DEADLINE_S) as answer:
        return answer.read().decode()


def _outputs(commands: dict[str, str], addresses: dict[str, str]) -> Surface:
    surface = {}
    for command, arguments in commands.items():
        line = f"{command} --json {arguments.format_map(addresses)}"
        printed, errors = io.StringIO(), io.StringIO()
        with redirect_stdout(printed), redirect_stderr(errors):
            if main(line.split()):
                raise RuntimeError(f"luxrelay {line} failed: {errors.getvalue()}")
        shape, rest = [], printed.getvalue().strip()
        while rest:
            document, end = json.JSONDecoder().raw_decode(rest)
            shape += _shape(document)
            rest = rest[end:].lstrip()
        surface[f"output {command}"] = Entry(has=words(shape))
    return surface


def _shape(value: Any, path: str = "") -> Iterator[str]:
    """Yield the path of each member of a JSON value, and its type where it has a value."""
    if isinstance(value, dict):
        for key, member in value.items():
            yield from _shape(member, f"{path}.{'*' if _DATA_KEY.fullmatch(key) else key}")
    elif isinstance(value, list):
        for member in value:
            yield from _shape(member, f"{path}[]")
    elif isinstance(value, bool | str):
        yield f"{path}:{type(value).__name__}"
        return
    if path:
        yield path  # numbers are null until something has been measured


def _members(schemas: dict[str, Any], schema: Any, path: str) -> Iterator[tuple[str, bool]]:
    """Yield the members below a JSON Schema, and whether each must be present."""
    schema = schemas.get(schema.get("$ref", "").rpartition("/")[2], schema)
    for name, member in schema.get("properties", {}).items():
        required = name in schema.get("required", ())
        yield f"{path}.{name}", required
        for inner, inner_required in _members(schemas, member, f"{path}.{name}"):
            yield inner, required and inner_required
    for key in ("allOf", "anyOf", "oneOf"):
        for variant in schema.get(key, ()):
            yield from _members(schemas, variant, path)
    if schema.get("items"):
        yield from _members(schemas, schema["items"], path)


def _routes(listener: str, document: dict[str, Any]) -> Surface:
    members = partial(_members, document["components"]["schemas"])
    surface = {}
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            takes = [(f"?{p['name']}", p["required"]) for p in operation.get("parameters", ())]
            for media, body in operation.get("requestBody", {}).get("content", {}).items():
                takes += [(f"body:{media}", False), *members(body["schema"], "body")]
            gives = []
            for status, response in operation["responses"].items():
                for media, body in response.get("content", {}).items():
                    if status.startswith("2"):
                        gives += [(f"{status}:{media}", False), *members(body["schema"], "")]
            surface[f"route {listener} {method.upper()} {path}"] = Entry(
                kind=operation.get("x-luxrelay-scope", ""),
                has=words(name for name, _ in takes + gives),
                needs=words(name for name, required in takes if required),
            )
    return surface
