"""A reader catches a relay that alters, drops and withholds messages.

This starts two relays in a temporary folder, and in front of the first a dishonest forwarder, which
has no sender's key. The reader lists that liar first and the honest relay second.
"""

import logging
import os
import random
import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from threading import Thread
from urllib.request import ProxyHandler, build_opener

from wsproto import Connection, ConnectionType
from wsproto.events import BytesMessage, Event

from luxrelay import Client, connect
from luxrelay.client import Withheld

Edit = Callable[[bytes], bytes]
ORDERS = "pay 10", "pay 20", "pay 30"
LIES = {
    "alters message 2": lambda message: message.replace(b"pay 20", b"pay 99"),
    "drops message 2": lambda message: b"" if message.endswith(b"pay 20") else message,
    "withholds the last message": lambda message: b"" if message.endswith(b"pay 30") else message,
}


def read(topic: str, liar: str, honest: str, token: str) -> None:
    """Publish the orders at the honest relay, and print what a reader gets from the liar."""

    def on_event(event: object) -> None:
        if isinstance(event, Withheld):
            print(f"  caught: {event.relay} withheld message {event.first}; {event.witness} has it")

    with (
        Client(connect(honest, token, connect_s=60), replicas=2) as sender,
        Client(connect([liar, honest], token, connect_s=60, failover_s=2)) as reader,
        reader.subscribe(topic, on_event=on_event) as orders,
    ):
        for order in ORDERS:
            sender.publish(topic, order)
        got = [orders.receive(timeout_s=60) for _ in ORDERS]
        orders.receive(timeout_s=1)  # events come in order with the messages
        print("  the reader got:", ", ".join(f"{x.header.seq} {x.text!r}" for x in got))


def start_relays(folder: Path, stack: ExitStack) -> tuple[int, int, str]:
    """Return the ports of two relays that replicate each other, and their token."""
    luxrelay, port = [sys.executable, "-m", "luxrelay"], random.randrange(20_000, 30_000)
    options = ["--relays", "2", "--pattern", "/shop/**", "--port", str(port), "--out", folder]
    subprocess.run([*luxrelay, "cluster", "init", *options], check=True, stdout=subprocess.DEVNULL)
    for config in folder.glob("*/relay.toml"):
        command = [*luxrelay, "node", "run", "--config", config]
        relay = subprocess.Popen(command, env=os.environ | {"LUXRELAY_NODE_LOG_LEVEL": "error"})
        stack.callback(stack.enter_context(relay).kill)
    wait_until_ready(port - 1)  # a reader would leave a relay that is starting, and meet no lie
    return port, port + 20, (folder / "app.token").read_text().strip()


def wait_until_ready(health_port: int) -> None:
    """Return once a relay passes its health check."""
    for _ in range(600):
        with suppress(OSError):
            url = f"http://127.0.0.1:{health_port}/healthz"
            return build_opener(ProxyHandler({})).open(url, timeout=5).close()
        time.sleep(0.2)
    sys.exit("The relays did not start.")


def start_liar(port: int, lie: Edit) -> str:
    """Forward to a relay, with the lie applied to each message; return the liar's address."""
    listener = socket.create_server(("127.0.0.1", 0))

    def accept() -> None:
        while True:
            Thread(target=serve, args=listener.accept()[:1], daemon=True).start()

    def serve(reader: socket.socket) -> None:
        with suppress(OSError), reader, socket.create_connection(("127.0.0.1", port)) as relay:
            Thread(target=copy, args=(reader, relay, bytes), daemon=True).start()
            head, answer = b"", relay.makefile("rb", buffering=0)
            while not head.endswith(b"\r\n\r\n") and (line := answer.readline()):
                head += line
            reader.sendall(head)
            copy(relay, reader, lying(lie) if head.startswith(b"HTTP/1.1 101") else bytes)

    Thread(target=accept, daemon=True).start()
    return f"127.0.0.1:{listener.getsockname()[1]}"


def copy(source: socket.socket, sink: socket.socket, edit: Edit) -> None:
    """Pass bytes on until either side closes."""
    with suppress(OSError):
        while data := source.recv(65536):
            sink.sendall(edit(data))
        sink.shutdown(socket.SHUT_RDWR)


def lying(lie: Edit) -> Edit:
    """Return a function that edits the bytes of a WebSocket, whose binary frames are messages."""
    incoming, outgoing = Connection(ConnectionType.CLIENT), Connection(ConnectionType.SERVER)
    pending = bytearray()

    def edited() -> Iterator[Event]:
        for event in incoming.events():
            if not isinstance(event, BytesMessage):
                yield event
                continue
            pending.extend(event.data)
            while event.message_finished and pending:
                size = 43 + sum(struct.unpack_from(">HI", pending, 37))  # see "Bytes" in http.md
                if message := lie(bytes(pending[:size])):
                    yield BytesMessage(message)
                del pending[:size]

    return lambda data: incoming.receive_data(data) or b"".join(map(outgoing.send, edited()))


# A forgery is a warning in the log, and messages that were kept back are an event.
logging.basicConfig(stream=sys.stdout, format="  caught: %(message)s")
logging.root.handlers[0].addFilter(lambda record: "does not match" in record.getMessage())
with tempfile.TemporaryDirectory() as home, ExitStack() as processes:
    first, second, app_token = start_relays(Path(home, "cluster"), processes)
    for number, (name, edit_message) in enumerate(LIES.items()):
        address = start_liar(first, edit_message)
        print(f"The relay at {address} {name}.")
        read(f"/shop/{number}/orders", address, f"127.0.0.1:{second}", app_token)
