"""A read of what strangers send to the gateway is paid for, however little comes with it."""

import contextlib
import re
import socket
import ssl
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import trio
import trio.testing
from tests.integration.gateway.test_handshake_cost import charged_us

from luxrelay.base.limits.cost import Payer, Price
from luxrelay.base.limits.metering import SharedMeter
from luxrelay.base.parsing.http import SLICE_BYTES
from luxrelay.node.api.http.paid_reads import FREE_READS, PAUSE_S, WAKE_READS, PaidReads
from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.core.limits.client_rates import Rates

if TYPE_CHECKING:
    from tests.conftest import NodeProcess

PIECES = 60
HEAD = b"GET /v1/status HTTP/1.1\r\nHost: 127.0.0.1\r\n"
UPGRADE = HEAD.replace(b"status", b"stream") + (
    b"Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)


def all_read(line: socket.socket) -> bool:
    """Whether a listener of this machine is seen to have read all that a client sent."""
    host, port = line.getsockname()
    client = f"{int.from_bytes(socket.inet_aton(host), sys.byteorder):08X}:{port:04X}"
    # The table is no snapshot: while other sockets come and go, a row may be missing from it.
    return f" {client} 01 00000000:00000000 " in Path("/proc/net/tcp").read_text()


@contextlib.contextmanager
def connected(address: str) -> Iterator[socket.socket]:
    """Connect from an address of a stranger."""
    host, _, port = address.rpartition(":")
    source = ("127.66.0.1", 0)
    with socket.create_connection((host, int(port)), timeout=60, source_address=source) as line:
        line.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        yield line


def hello() -> bytes:
    """Return the first bytes that a client says of TLS."""
    said = ssl.MemoryBIO()
    line = ssl.create_default_context().wrap_bio(ssl.MemoryBIO(), said, server_hostname="localhost")
    with contextlib.suppress(ssl.SSLWantReadError):
        line.do_handshake()
    return said.read()


@pytest.mark.slow
@pytest.mark.regression
@pytest.mark.skipif(not Path("/proc/net/tcp").exists(), reason="only Linux tells what is unread")
@pytest.mark.parametrize("door", ["head", "WebSocket", "TLS"])
def test_each_read_of_a_tiny_piece_is_charged(
    new_node: Callable[[str], NodeProcess],
    certificate: tuple[str, str],
    eventually: Callable[..., Any],
    door: str,
) -> None:
    """A byte is sent when the one before was read: of a head, a long message, a record of TLS."""
    node = new_node("paid")
    node.sections["gateway"] = {"listen": "127.0.0.1:0", "admin_listen": ""}
    if door == "TLS":
        keys = {"tls_certificate": certificate[0], "tls_key": certificate[1]}
        node.sections["gateway"] |= keys
    place = node.start()
    with connected(str(place.gateway)) as line:
        if door == "WebSocket":
            line.sendall(UPGRADE)
            assert line.recv(4096).startswith(b"HTTP/1.1 101")
            line.sendall(b"\x81\xff" + (1 << 20).to_bytes(8) + bytes(4))
        elif door == "head":
            line.sendall(HEAD + b"X: ")
        eventually(lambda: all_read(line))
        before = charged_us(place.http)
        for piece in (hello() if door == "TLS" else bytes(b"x" * PIECES))[:PIECES]:
            line.sendall(bytes([piece]))
            eventually(lambda: all_read(line))
    eventually(lambda: charged_us(place.http) - before >= PIECES * Price.READ, 30)


@pytest.mark.parametrize(("price_s", "wait_s"), [(0.5, 0.5 * (FREE_READS + 1)), (1e-6, PAUSE_S)])
def test_further_reads_of_a_request_wait_while_their_payer_owes(
    price_s: float, wait_s: float
) -> None:
    """The first do not, so that a token can be shown; a short debt still lasts a pause."""
    clock = trio.testing.MockClock(autojump_threshold=0)
    owed = [0.0]

    def paid(count: int) -> float:
        owed[0] = max(owed[0], clock.current_time()) + count * price_s
        return owed[0] - clock.current_time()

    async def read() -> list[float]:
        reads = PaidReads(trio.SocketStream(trio.socket.from_stdlib_socket(near)))
        took = []
        for _ in range(2):
            await trio.sleep(WAKE_READS * price_s)
            reads.begin(paid)
            for count in (FREE_READS, 1):
                began = trio.current_time()
                for _ in range(count):
                    await reads.receive_some(1)
                took.append(trio.current_time() - began)
        await reads.aclose()
        return took

    near, far = socket.socketpair()
    with near, far:
        far.sendall(bytes(100))
        at_once, waited, again, waited_again = trio.run(read, clock=clock)
    assert at_once == again == 0.0
    assert waited == pytest.approx(wait_s)
    assert waited_again == pytest.approx(waited)


def test_waiting_connections_wake_once_for_each_read_that_they_paid():
    """Sixty-four connections of one address drip; no look at the budget is free."""
    clock = trio.testing.MockClock(autojump_threshold=0)
    owed, counts = [0.0], []

    def paid(count):
        counts.append(count)
        owed[0] = max(owed[0], clock.current_time()) + count * 0.004
        return owed[0] - clock.current_time()

    async def drip():
        near, far = socket.socketpair()
        with near, far:
            far.sendall(bytes(20))
            async with PaidReads(trio.SocketStream(trio.socket.from_stdlib_socket(near))) as reads:
                reads.begin(paid)
                for _ in range(20):
                    await reads.receive_some(1)

    async def run():
        async with trio.open_nursery() as nursery:
            for _ in range(64):
                nursery.start_soon(drip)

    trio.run(run, clock=clock)
    assert counts.count(1) == 64 * 20
    assert counts.count(WAKE_READS) == 64 * (20 - FREE_READS)
    assert counts.count(0) <= 64  # the free reads leave a debt of more than a second, once


CLOSE = b"Connection: close\r\n\r\n"
CHUNKED = b"Transfer-Encoding: chunked\r\n" + CLOSE


def asked(stand, request):
    """Return the answer up to the close, which is a reset if the request was not read whole."""
    answer = b""
    with connected(stand.address) as line, contextlib.suppress(ConnectionError):
        line.sendall(request)
        while part := line.recv(65_536):
            answer += part
    return answer


@pytest.fixture
def units(monkeypatch):
    """What the gateway charges, in reads; an address is always a minute in debt."""
    counts = []

    def address(_rates, payer, count):
        counts.append((payer.known, count))
        return 0.0 if payer.known else 60.0

    monkeypatch.setattr(Rates, "read", address)
    return counts


@pytest.mark.slow
def test_what_is_slow_to_parse_is_paid_for_or_refused(stand, units):
    lines = b"a:\r\n" * 4_000 + b"\r\n"
    assert asked(stand, HEAD + b"a:\r\n" * 98 + CLOSE).startswith(b"HTTP/1.1 200")
    assert b"more than 100 headers" in asked(stand, HEAD + b"a:\r\n" * 99 + CLOSE)
    assert b"more than 100 headers" in asked(stand, HEAD + lines)
    assert b"more than 100 headers" in asked(stand, HEAD + CHUNKED + b"0\r\n" + lines)
    assert b"path is above" in asked(stand, HEAD.replace(b"status", b"%" * 14_000) + CLOSE)
    units.clear()
    assert asked(stand, HEAD + b"X: " + b"x " * 7_500 + b"\r\n" + CLOSE).startswith(b"HTTP/1.1 200")
    assert sum(count for _, count in units) >= 15_000 // SLICE_BYTES


@pytest.mark.slow
@pytest.mark.parametrize(("size", "count"), [(1, 8_000), (48_000, 1)])
def test_a_token_pays_for_its_chunks_and_its_address_for_nothing(stand, units, size, count):
    """Neither a large cookie nor the lines of a payload make it wait for the address's debt."""
    head = b"POST /v1/messages HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n"
    head += f"Cookie: {'c' * 12_000}\r\nAuthorization: Bearer {stand.token('publish')}\r\n".encode()
    chunks = b"%x\r\n%b\r\n" % (size, b"\n" * size) * count
    assert b"JSON" in asked(stand, head + CHUNKED + chunks + b"0\r\n\r\n")
    assert sum(each for known, each in units if not known) == 0
    assert 0 <= sum(each for known, each in units if known) - count // 8 < 20


@pytest.mark.slow
@pytest.mark.parametrize("blanks", [300, 16_000])
def test_a_line_that_is_slow_to_reject_is_not_parsed(standing, blanks):
    """The reasons are the reader's own; h11 would give others, after seconds."""
    for odd in (b"\0", b"\v", b"\f", b"\rx"):
        field = b"a:" + b" " * blanks + odd + b"\r\n\r\n"
        for request in (HEAD + field, HEAD + CHUNKED + b"0\r\n" + field):
            assert re.search(b"control character|end in CRLF", asked(standing, request))
    chunk = b"1;" + b" " * blanks + b"\nx\r\n"
    assert re.search(b"above 512 bytes|size and CRLF", asked(standing, HEAD + CHUNKED + chunk))


def test_reads_of_an_address_in_debt_leave_the_budget_of_others():
    rates = Rates(GatewayConfig(), SharedMeter(clock=lambda: 0.0))
    for _ in range(40_000):
        rates.read(Payer.at("192.0.2.1"), 1)
    assert rates.read(Payer.at("192.0.2.1"), 0) > 0
    assert rates.read(Payer.at("192.0.2.2"), 0) == 0
