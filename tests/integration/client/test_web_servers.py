"""The page on audit logs under real web servers, through reloads, a paused relay and SIGTERM."""

import itertools
import os
import re
import signal
import subprocess
import sys
import threading
import urllib.request
from collections import Counter
from contextlib import contextmanager, suppress
from http.client import HTTPException

import pytest
from ports import held_port

from .conftest import PATIENCE_S, started
from .test_log_handler import TOPIC, context_of, counted, page_blocks, records_in

pytestmark = pytest.mark.slow
UWSGI = os.environ.get("LUXRELAY_UWSGI")
RECORDS = 5
COMMON = f"""
import logging, logging.config, os
LOGGING["handlers"]["bus"] |= dict(queue_bytes_max=20_000, wait_s=1)
audit = logging.getLogger("audit")

def work(name):
    for number in range({RECORDS}):
        audit.info("%s %d", name, number)
    with open("logged", "a") as file:
        file.write(name + "\\n")
    return str(os.getpid())
"""
APPLICATIONS = {
    "django": """
import django.conf, django.core.wsgi, django.http, django.urls
django.conf.settings.configure(ROOT_URLCONF="shop", ALLOWED_HOSTS=["*"], LOGGING=LOGGING)
urlpatterns = [django.urls.path("<name>", lambda _, name: django.http.HttpResponse(work(name)))]
application = django.core.wsgi.get_wsgi_application()
""",
    "flask": """
import flask
logging.config.dictConfig(LOGGING)
application = flask.Flask("shop")
application.route("/<name>")(work)
""",
}
AT_IMPORT = 'work(f"import-{os.getpid()}-{os.urandom(4).hex()}")\n'
"""A server that preloads the application then forks after the handler's first records."""
GUNICORN = "-m gunicorn --no-control-socket -w 2 -t 120 --graceful-timeout 120 shop:application"
SERVERS = {
    "sync": "",
    "sync-preload": "--preload",
    "threads": "--threads 4",
    "threads-preload": "--threads 4 --preload",
    "gevent": "-k gevent",
    "gevent-preload": "-k gevent --preload",
    "uwsgi": "",
    "uwsgi-preload": "",
    "uwsgi-threads": "--threads 4",
}
SHORT = {("gevent", "django"), ("sync-preload", "flask")}
HARM = r"SIG(SEGV|ABRT|KILL)|Fatal|TIMEOUT|Traceback|NO MERCY|DAMN|Segmentation"


def command(server, address):
    if not server.startswith("uwsgi"):
        return [sys.executable, *GUNICORN.split(), "-b", address, *SERVERS[server].split()]
    if UWSGI is None:
        pytest.skip("make web-servers builds uWSGI")
    own = f"--ini uwsgi.ini -p 2 --module shop --disable-logging {SERVERS[server]}"
    return [UWSGI, *own.split(), "--http-socket", address, "--virtualenv", sys.prefix]


class Visitors:
    """Makes requests, each with a name of its own; the answer is the worker's process id."""

    def __init__(self, address):
        self.workers = []
        self._address, self._names = address, itertools.count()
        self._web = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def visit(self):
        """Return the request's name; None if a server that starts or ends has not answered it."""
        name = f"request-{next(self._names)}"
        with (
            suppress(OSError, HTTPException, ValueError),
            self._web.open(f"http://{self._address}/{name}", timeout=PATIENCE_S) as answer,
        ):
            self.workers.append(int(answer.read()))
            return name
        return None

    @contextmanager
    def crowd(self):
        def keep_visiting():
            while not ending.wait(0.01):
                self.visit()

        ending = threading.Event()
        threads = [threading.Thread(target=keep_visiting) for _ in range(4)]
        for each in threads:
            each.start()
        try:
            yield
        finally:
            ending.set()
            for each in threads:
                each.join()


def write_application(folder, server, framework):
    settings = page_blocks("python")[0]
    (folder / "shop.py").write_text(settings + COMMON + APPLICATIONS[framework] + AT_IMPORT)
    (options,) = page_blocks("ini")
    lazy = "lazy-apps = true\n" if server == "uwsgi-preload" else ""
    (folder / "uwsgi.ini").write_text(options.replace(lazy, ""))


def has_ended(pid):
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return True
    return False


@pytest.mark.parametrize(
    ("server", "framework"),
    [
        pytest.param(*each, marks=[] if each in SHORT else pytest.mark.long)
        for each in itertools.product(SERVERS, APPLICATIONS)
    ],
)
def test_every_record_is_stored_once_or_counted(node, tmp_path, eventually, server, framework):
    words = command(server, address := f"127.0.0.1:{held_port()}")
    relay, visitors = started(node, gossip={"carry": "open"}), Visitors(address)
    write_application(tmp_path, server, framework)

    def serves(count):
        goal = len(visitors.workers) + count
        eventually(lambda: len(visitors.workers) >= goal)

    def has_booted(old):
        """Wait for both workers: gunicorn loses a signal for one that is still starting."""
        eventually(lambda: len(set(visitors.workers) - old) == 2)

    def reload():
        old = set(visitors.workers)
        web.send_signal(signal.SIGHUP)
        eventually(lambda: all(map(has_ended, old)))
        has_booted(old)

    with (log := tmp_path / "log").open("ab") as file:
        options = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file, "cwd": tmp_path}
        web = subprocess.Popen(
            words, env=context_of(relay, tmp_path), start_new_session=True, **options
        )
    try:
        first = eventually(visitors.visit)
        eventually(lambda: f"{first} 0" in [each.text for each in records_in(relay, TOPIC)])
        with visitors.crowd():
            has_booted(set())
            reload()
            node.process.send_signal(signal.SIGSTOP)
            serves(100)  # more than the queues take
            reload()
            serves(100)
            node.process.send_signal(signal.SIGCONT)
            eventually(lambda: any("dropped" in x.attributes for x in records_in(relay, TOPIC)))
            serves(20)
            web.terminate()
            assert web.wait(PATIENCE_S) == 0
    finally:
        node.process.send_signal(signal.SIGCONT)
        with suppress(ProcessLookupError):
            os.killpg(web.pid, signal.SIGKILL)
        web.wait()

    assert not re.search(HARM, log.read_text()), log.read_text()
    names, found = (tmp_path / "logged").read_text().split(), records_in(relay, TOPIC)
    logged = Counter(f"{name} {number}" for name in names for number in range(RECORDS))
    stored = Counter(each.text for each in found if "dropped" not in each.attributes)
    published = sum(int(each.attributes.get("dropped", 0)) for each in found)
    reported, doubtful = counted(log.read_text())
    print(f"{logged.total()=} {stored.total()=} {published=} {reported=} {doubtful=}")
    assert stored <= logged
    assert reported
    assert 0 <= stored.total() + published + reported - logged.total() <= doubtful, log.read_text()
