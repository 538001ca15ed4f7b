"""The monitoring pages of relay and archive, on the HTTP server."""

import contextlib
import errno
import json
import socket
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import trio

from luxrelay.base.gate import BrowserGate
from luxrelay.base.http.pages import (
    DELAYED_PER_ADDRESS_MAX,
    REFUSALS_PER_S_MAX,
    TIMED_OUT,
    CpuBudget,
    Page,
    PageRules,
    PageServer,
)
from luxrelay.base.http.shared_page import SharedPage

pytestmark = pytest.mark.regression
ASK = b"GET /x HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n"
Maker = Callable[..., PageServer]


class Failures:
    """What a server told that nobody expected."""

    def __init__(self) -> None:
        self.seen: list[tuple[str, BaseException]] = []

    def __call__(self, kind: str, error: BaseException) -> None:
        """Keep it."""
        self.seen.append((kind, error))


@pytest.fixture
def failures() -> Failures:
    """Nothing so far."""
    return Failures()


@pytest.fixture
def serve(failures: Failures) -> Iterator[Maker]:
    """A maker of servers with few places."""
    servers: list[PageServer] = []

    def make(
        answer: Callable[[str], Page],
        *,
        clients: int = 4,
        seconds: float = 600.0,
        budget: CpuBudget | None = None,
    ) -> Any:
        rules = PageRules(
            gate=BrowserGate(),
            hints={"Host": "h", "Origin": "o"},
            clients_max=clients,
            timeout_s=seconds,
            fault=failures,
            budget=budget,
        )
        server = PageServer(("127.0.0.1", 0), answer, rules, name="pages of a test")
        servers.append(server)
        return server

    yield make
    for server in servers:
        server.stop()


def short(_: str) -> Page:
    """Return a short answer."""
    return 200, "text/plain", b"ok"


def connect(server: PageServer, source: str = "127.0.0.1") -> socket.socket:
    """Return a connection from an address of this machine."""
    return socket.create_connection(("127.0.0.1", server.port), 60, source_address=(source, 0))


def rest(stream: socket.socket) -> bytes:
    """Return what comes until the end."""
    received = b""
    with contextlib.suppress(ConnectionError):
        while part := stream.recv(65_536):
            received += part
    return received


def test_the_address_that_has_most_makes_room(serve: Maker, eventually: Callable[..., Any]) -> None:
    """An older connection of an address that has one only keeps its place."""
    server = serve(short)
    with contextlib.ExitStack() as stack:
        honest = stack.enter_context(connect(server, "127.0.0.9"))
        for number in range(12):
            stack.enter_context(connect(server, "127.0.0.7"))
            eventually(lambda n=number: server.stats().cut >= n - 2)
        eventually(lambda: server.stats().cut == 9)
        honest.sendall(ASK)
        assert rest(honest).endswith(b"ok")


@pytest.mark.parametrize("method", ["POST", "PUT", "HEAD", "BREW"])
def test_another_method_is_answered_like_all_else(serve: Maker, method: str) -> None:
    """As JSON with what the page takes, and without a body for HEAD; a broken request as JSON."""
    server = serve(short)
    found = []
    for line in (f"{method} /status HTTP/1.1", "GET /a b HTTP/1.1"):
        with connect(server) as stream:
            stream.sendall(line.encode() + b"\r\nHost: 127.0.0.1\r\n\r\n")
            found.append(rest(stream).partition(b"\r\n\r\n"))
    (head, _, body), (broken, _, why) = found

    assert head.startswith(b"HTTP/1.0 405 ")
    assert b"Allow: GET\r\n" in head
    assert b"application/json" in head
    assert (not body) if method == "HEAD" else "GET" in json.loads(body)["hint"]
    assert broken.startswith(b"HTTP/1.0 400 ")
    assert "Bad request" in json.loads(why)["error"]


@pytest.mark.parametrize("line", [b"GET", b"GET /status", b"GET / HTTP/9.9", b"\x00\xff"])
def test_what_is_no_request_gets_a_status_line(serve: Maker, line: bytes) -> None:
    """Also what a client of 1992 would send, and a version that is none."""
    with connect(serve(short)) as stream:
        stream.sendall(line + b"\r\n\r\n")
        assert rest(stream).startswith(b"HTTP/1.0 ")


@pytest.mark.parametrize(
    "pieces",
    [
        [ASK],
        [b"GET /x HTTP/1.1\r\n\r\n"],
        [b"GET /x HTTP/1.1\nHost: localhost\n\n"],
        [b"GET /x\r\n\r\n"],
        [b"GET //x HTTP/1.0\r\n\r\n"],
        [b"GET /x HTTP/1.0\n", b""],
        [ASK + ASK],
        [bytes([each]) for each in ASK],
    ],
    ids=["plain", "no host", "LF", "no version", "two slashes", "closed", "two", "byte by byte"],
)
def test_a_probe_written_in_shell_gets_one_page(serve, pieces):
    with connect(serve(lambda target: (200, "text/plain", target.encode()))) as stream:
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for piece in pieces:
            stream.sendall(piece) if piece else stream.shutdown(socket.SHUT_WR)
        head, _, body = rest(stream).partition(b"\r\n\r\n")
    assert (head.splitlines()[0], body) == (b"HTTP/1.0 200 OK", b"/x")


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"\x16\x03\x01\x02\x00", 400),
        (ASK[:-2] + b"no colon\r\n\r\n", 400),
        (b"GET /".ljust(65_536, b"x"), 414),
        ((ASK[:-2] + b"X: ").ljust(65_536, b"x"), 431),
        (b"GET /x HTTP/2.0\r\n\r\n", 505),
    ],
    ids=["TLS", "header", "long line", "long head", "version"],
)
def test_a_malformed_request_is_answered_without_waiting_for_more(serve, failures, sent, status):
    with connect(serve(short)) as stream:
        stream.sendall(sent)
        head, _, body = rest(stream).partition(b"\r\n\r\n")
    assert int(head.split()[1]) == status
    assert "bytearray" not in json.loads(body)["error"]
    assert failures.seen == []


def test_stop_frees_the_port_and_does_not_wait_for_a_page(serve):
    goes_on, begun = threading.Event(), threading.Event()

    def hanging(target):
        begun.set()
        goes_on.wait(600)
        return short(target)

    server = serve(hanging)
    with connect(server) as client:
        client.sendall(ASK)
        assert begun.wait(60)
        server.stop()
        assert rest(client) == b""
    goes_on.set()
    socket.create_server(("127.0.0.1", server.port)).close()


def test_clients_that_take_no_answer_make_room(
    serve: Maker, eventually: Callable[..., Any]
) -> None:
    """All places held by clients that asked and read nothing: the next one is answered."""
    asked: list[str] = []

    def long(target: str) -> Page:
        asked.append(target)
        return 200, "text/plain", bytes(64 * 1024 * 1024 if len(asked) <= 4 else 2)

    server = serve(long)
    with contextlib.ExitStack() as stack:
        for number in range(4):
            held = stack.enter_context(connect(server))
            held.sendall(ASK)
            eventually(lambda n=number: len(asked) > n)
            held.recv(1)
        with connect(server) as honest:
            honest.sendall(ASK)
            assert rest(honest).startswith(b"HTTP/1.0 200 ")
    assert server.stats().cut == 1


def test_one_whose_answer_is_being_made_keeps_its_place(serve: Maker) -> None:
    """When nobody else may go, a newcomer is closed."""
    goes_on, begun = threading.Event(), threading.Semaphore(0)

    def slow(_: str) -> Page:
        begun.release()
        assert goes_on.wait(60)
        return 200, "text/plain", b"ok"

    server = serve(slow)
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(connect(server)) for _ in range(4)]
        for client in clients:
            client.sendall(ASK)
            assert begun.acquire(timeout=60)
        with connect(server) as late:
            assert rest(late) == b""
        goes_on.set()
        for client in clients:
            assert rest(client).endswith(b"ok")
    assert server.stats().cut == 0


def test_a_page_that_fails_is_500_and_told(serve: Maker, failures: Failures) -> None:
    """And the next one is answered."""

    def broken(target: str) -> Page:
        if target == "/x":
            raise RuntimeError("a fault of ours")
        return short(target)

    server = serve(broken)
    with connect(server) as client:
        client.sendall(ASK)
        assert rest(client).startswith(b"HTTP/1.0 500 ")
    with connect(server) as client:
        client.sendall(ASK.replace(b"/x", b"/y"))
        assert rest(client).startswith(b"HTTP/1.0 200 ")
    assert [kind for kind, _ in failures.seen] == ["page"]


def test_want_of_descriptors_frees_a_place_and_ends_nothing(
    serve: Maker,
    failures: Failures,
    monkeypatch: pytest.MonkeyPatch,
    eventually: Callable[..., Any],
) -> None:
    """It is told, the oldest that reads goes, and the listener takes the next one."""
    server = serve(short)
    with connect(server) as idle:
        eventually(lambda: server.stats().asked)
        accept, left = trio.SocketListener.accept, [2]

        async def poor(listener):
            if left[0]:
                left[0] -= 1
                raise OSError(errno.EMFILE, "Too many open files")
            return await accept(listener)

        monkeypatch.setattr(trio.SocketListener, "accept", poor)
        with connect(server) as client:
            client.sendall(ASK)
            assert rest(client).endswith(b"ok")
        idle.settimeout(120)
        assert rest(idle) == b""
    assert [kind for kind, _ in failures.seen] == ["accept", "accept"]
    assert server.stats().cut == 1


def test_a_client_that_got_the_last_descriptor_is_answered(
    serve, failures, monkeypatch, eventually
):
    """Linux then fails every further accept, whether a connection waits or not."""
    server = serve(short)
    accept, free = trio.SocketListener.accept, [1]

    async def with_one_descriptor(listener):
        if not free:
            raise OSError(errno.EMFILE, "Too many open files")
        accepted = await accept(listener)
        free.pop()
        return accepted

    monkeypatch.setattr(trio.SocketListener, "accept", with_one_descriptor)
    with connect(server) as client:
        eventually(lambda: server.stats().asked)
        client.sendall(ASK)
        assert rest(client).endswith(b"ok")
    assert (server.stats().cut, failures.seen) == (0, [])


def test_a_request_that_drips_has_an_end(serve: Maker) -> None:
    """However often a byte comes."""
    server = serve(short, seconds=0.5)
    with connect(server) as drips:
        drips.sendall(ASK[:-2] + b"X: ")
        drips.settimeout(0.05)
        for _ in range(600):
            try:
                drips.sendall(b"a")
                if drips.recv(1) == b"":
                    break
            except TimeoutError:
                continue
            except ConnectionError:
                break
        else:
            pytest.fail("it was never cut off")
    assert server.stats().cut == 1


class Accounts:
    """What addresses may cost in these tests: those in ``owing`` nothing."""

    def __init__(self) -> None:
        self.owing: set[str] = set()
        self.taken: list[str] = []
        self.settled: list[str] = []
        self.spent_us = 0.0

    def take(self, host: str) -> float:
        """Charge, or let an hour be waited for."""
        if host in self.owing:
            return 3_600.0
        self.taken.append(host)
        return 0.0

    def settle(self, host: str, spent_us: float) -> None:
        """Keep who paid."""
        self.spent_us += spent_us
        if spent_us > 0:
            self.settled.append(host)

    def refuse(self, host: str, wait_s: float) -> str:
        """Say why."""
        return f"{host} owes; ask again in {wait_s:.0f} s"


def test_who_owes_is_held_and_told_when_to_ask_again(
    serve: Maker, eventually: Callable[..., Any]
) -> None:
    """More of its connections than there are places take no place from another address."""
    accounts = Accounts()
    accounts.owing.add("127.0.0.7")
    server = serve(short, budget=accounts)
    with contextlib.ExitStack() as stack:
        owing = [stack.enter_context(connect(server, "127.0.0.7")) for _ in range(8)]
        for each in owing:
            each.sendall(ASK)
        eventually(lambda: server.stats().held == 8)
        with connect(server, "127.0.0.9") as honest:
            honest.sendall(ASK)
            assert rest(honest).endswith(b"ok")
        for each in owing:
            answer = rest(each)
            assert answer.startswith(b"HTTP/1.0 429 ")
            assert b"\r\nRetry-After: 3600\r\n" in answer
            assert b"127.0.0.7 owes; ask again in 3600 s" in answer
    stats = server.stats()
    assert (stats.asked, stats.waited, stats.refused, stats.held) == (1, 8, 8, 0)
    eventually(lambda: accounts.settled == ["127.0.0.9"], 20.0)


def test_the_cpu_time_of_a_page_is_charged(serve, eventually):
    def costly(target):
        until = time.thread_time() + 0.05
        while time.thread_time() < until:
            pass
        return short(target)

    accounts = Accounts()
    with connect(serve(costly, budget=accounts)) as client:
        client.sendall(ASK)
        rest(client)
    eventually(lambda: accounts.spent_us >= 50_000)


def test_an_address_that_keeps_connecting_is_closed_without_a_response(serve, monkeypatch):
    monkeypatch.setattr("luxrelay.base.http.pages.DELAYED_PER_ADDRESS_MAX", 0)
    monkeypatch.setattr(trio, "current_time", lambda: 0.0)  # all within one second
    accounts = Accounts()
    accounts.owing.add("127.0.0.7")
    server = serve(short, budget=accounts)
    answered = []
    for _ in range(REFUSALS_PER_S_MAX + 2):
        with connect(server, "127.0.0.7") as client:
            answered.append(bool(rest(client)))
    assert answered == [True] * REFUSALS_PER_S_MAX + [False] * 2


def test_who_has_paid_is_answered_after_all(serve: Maker, eventually: Callable[..., Any]) -> None:
    """One that waited looks no different from one that did not."""
    accounts = Accounts()
    accounts.owing.add("127.0.0.7")
    server = serve(short, budget=accounts)
    with connect(server, "127.0.0.7") as client:
        client.sendall(ASK)
        eventually(lambda: server.stats().held == 1)
        accounts.owing.clear()
        assert rest(client).endswith(b"ok")


def test_an_address_holds_no_more_than_its_share(
    serve: Maker, eventually: Callable[..., Any]
) -> None:
    """Beyond `DELAYED_PER_ADDRESS_MAX` it is refused at once."""
    accounts = Accounts()
    accounts.owing.add("127.0.0.7")
    server = serve(short, budget=accounts)
    with contextlib.ExitStack() as stack:
        for _ in range(DELAYED_PER_ADDRESS_MAX + 1):
            stack.enter_context(connect(server, "127.0.0.7"))
        eventually(lambda: server.stats().refused >= 1)
        assert server.stats().waited == DELAYED_PER_ADDRESS_MAX


def test_an_address_has_half_of_the_places_with_answers_that_are_made(
    serve: Maker, eventually: Callable[..., Any]
) -> None:
    """So that another one is answered beside slow pages."""
    goes_on, begun = threading.Event(), threading.Semaphore(0)

    def slow(target: str) -> Page:
        if target == "/x":
            begun.release()
            assert goes_on.wait(60)
        return short(target)

    server = serve(slow, budget=Accounts())
    with contextlib.ExitStack() as stack:
        for number in range(2):
            client = stack.enter_context(connect(server, "127.0.0.7"))
            client.sendall(ASK)
            assert begun.acquire(timeout=60), number
        stack.enter_context(connect(server, "127.0.0.7")).sendall(ASK)
        eventually(lambda: server.stats().waited == 1, 20.0)
        with connect(server, "127.0.0.9") as honest:
            honest.sendall(ASK.replace(b"/x", b"/y"))
            assert rest(honest).endswith(b"ok")
        goes_on.set()


def test_who_asks_while_a_page_is_made_shares_the_next_one(
    eventually: Callable[..., Any],
) -> None:
    """It is made once for all of them, and is not older than their questions."""
    goes_on, begun = threading.Event(), threading.Event()
    made: list[int] = []

    def make() -> Page:
        made.append(len(made) + 1)
        number = made[-1]
        begun.set()
        assert goes_on.wait(60)
        return 200, "text/plain", str(number).encode()

    page = SharedPage(make, 60)
    got: list[bytes] = []
    first = threading.Thread(target=lambda: got.append(page()[2]))
    first.start()
    assert begun.wait(60)
    others = [threading.Thread(target=lambda: got.append(page()[2])) for _ in range(6)]
    for each in others:
        each.start()
    eventually(lambda: len(page._turn._waiters) == 6)  # type: ignore[attr-defined]
    goes_on.set()
    for each in [first, *others]:
        each.join(60)
    assert sorted(got) == [b"1"] + [b"2"] * 6
    assert made == [1, 2]


def test_a_page_that_hangs_keeps_one_thread_only():
    goes_on, begun = threading.Event(), threading.Event()

    def make():
        begun.set()
        assert goes_on.wait(60)
        return short("")

    page = SharedPage(make, 0.01)
    first = threading.Thread(target=page)
    first.start()
    assert begun.wait(60)
    assert page() == TIMED_OUT
    goes_on.set()
    first.join(60)
    assert page() == short("")


def test_a_page_that_fails_is_made_again_for_the_next() -> None:
    """Nobody gets the failure of another one, nor an old page."""
    answers: list[Page | None] = [short(""), None, (200, "text/plain", b"new")]

    def make() -> Page:
        answer = answers.pop(0)
        if answer is None:
            raise RuntimeError("a fault of ours")
        return answer

    page = SharedPage(make, 60)
    assert page()[2] == b"ok"
    with pytest.raises(RuntimeError):
        page()
    assert page()[2] == b"new"
