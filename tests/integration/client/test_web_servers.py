"""The page on audit logs under real servers, with a reload, a paused relay, SIGKILL and SIGTERM."""

import errno
import itertools
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import threading
import urllib.request
from collections import defaultdict
from contextlib import contextmanager, nullcontext, suppress
from http.client import HTTPException
from pathlib import Path

import pytest
from ports import held_port

from .conftest import PATIENCE_S, started
from .test_log_handler import TOPIC, context_of, page_block, page_settings, texts_in
from .test_log_spool import assert_one_sequence

pytestmark = pytest.mark.slow
INSTALLED = os.environ.get("LUXRELAY_SERVERS", "")
"""The folder with the servers that `make nightly PART=web-servers` installs."""
RECORDS = 5
COMMON = f"""
import logging, logging.config, os
LOGGING["handlers"]["bus"]["wait_s"] = 1
audit = logging.getLogger("audit")

def work(name):
    name += "-" + os.urandom(8).hex()  # a queue may run a job twice
    for number in range({RECORDS}):
        audit.info("%s %d", name, number)
    with open("logged", "a") as file:
        file.write(name + "\\n")
    return os.getpid()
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
application.route("/<name>")(lambda name: str(work(name)))
""",
    "fastapi": page_block("FastAPI()") + 'app.get("/{name}")(work)\n',
    "celery": """
import celery
logging.config.dictConfig(LOGGING)
app = celery.Celery("shop", broker=os.environ["BROKER"])
enqueue = app.task(work).delay
""",
    "rq": """
import redis, rq
logging.config.dictConfig(LOGGING)
queue = rq.Queue(connection=redis.from_url(os.environ["BROKER"]))
enqueue = lambda name: queue.enqueue(work, name)
""",
}
AT_IMPORT = 'work("import")\n'
"""A server that preloads the application then forks after the handler's first records."""
GUNICORN = "-m gunicorn --no-control-socket -w 2 -t 120 -b 127.0.0.1:{port} shop:application"
UWSGI = "--master --die-on-term -p 2 --module shop -L --http-socket 127.0.0.1:{port}"
UVICORN = "-m uvicorn shop:app --no-access-log --host 127.0.0.1 --port {port}"
RQ = "-m rq.cli worker --url redis://127.0.0.1:{port}"
WSGI_SERVERS = {
    "sync": GUNICORN,
    "sync-preload": f"{GUNICORN} --preload",
    "threads": f"{GUNICORN} --threads 4",
    "threads-preload": f"{GUNICORN} --threads 4 --preload",
    "gevent": f"{GUNICORN} -k gevent",
    "gevent-preload": f"{GUNICORN} -k gevent --preload",
    "uwsgi": f"{UWSGI} --lazy-apps",
    "uwsgi-preload": UWSGI,
    "uwsgi-threads": f"{UWSGI} --threads 4",
}
OTHER_SERVERS = {
    ("uvicorn", "fastapi"): UVICORN,
    ("uvicorn-workers", "fastapi"): f"{UVICORN} --workers 2 --timeout-worker-healthcheck 120",
    ("prefork", "celery"): "-m celery -A shop worker -c 2 --max-tasks-per-child 5 --without-mingle",
    ("forking", "rq"): RQ,
    ("forking-preload", "rq"): f"{RQ} --config preload",
}
COMMANDS = {(x, y): WSGI_SERVERS[x] for x in WSGI_SERVERS for y in ("django", "flask")}
COMMANDS |= OTHER_SERVERS
SHORT = {("gevent", "django")}
HARM = r"SIG(SEGV|ABRT|KILL)|Fatal|TIMEOUT|Traceback|NO MERCY|DAMN|Segmentation|dropp"


def command(server, framework, port):
    words = COMMANDS[server, framework].format(port=port).split()
    if "gunicorn" not in words and not INSTALLED:
        pytest.skip("make nightly PART=web-servers installs this server")
    if server.startswith("uwsgi"):
        return [f"{INSTALLED}/bin/uwsgi", *words, "--virtualenv", sys.prefix]
    return [sys.executable, *words]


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


def kill_session(process):
    """Kill a process with its descendants; RQ gives each job a process group of its own."""
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    for each in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if os.getsid(int(each.name)) == process.pid:
                os.kill(int(each.name), signal.SIGKILL)
    process.wait()


@pytest.fixture
def launch(tmp_path):
    """Start a program in the test's folder; its output goes to the file ``log``."""
    processes = []

    def launched(words, env):
        with (tmp_path / "log").open("ab") as file:
            options = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file, "cwd": tmp_path}
            processes.append(subprocess.Popen(words, env=env, start_new_session=True, **options))
        return processes[-1]

    yield launched
    for each in processes:
        kill_session(each)


def start_broker(launch, env, port, eventually):
    """Start Redis, and a program that keeps giving it jobs."""
    if not shutil.which("redis-server"):
        pytest.skip("redis-server is not installed")
    launch(["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""], env)
    ping = [sys.executable, "-c", f"import redis; redis.Redis('127.0.0.1', {port}).ping()"]
    eventually(
        lambda: not subprocess.run(ping, env=env, capture_output=True, check=False).returncode
    )
    feed = (
        "import logging, shop, time; logging.shutdown()\nwhile shop.enqueue('job'): time.sleep(0.1)"
    )
    launch([sys.executable, "-c", feed], env)


def has_ended(pid):
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return True
    return False


def is_listening(port):
    with socket.socket() as probe:
        probe.settimeout(1)
        return probe.connect_ex(("127.0.0.1", port)) != errno.ECONNREFUSED


def reload(process, visitors, eventually):
    """Wait for both workers: gunicorn loses a signal for one that is still starting."""
    eventually(lambda: len(set(visitors.workers)) == 2)
    old = set(visitors.workers)
    process.send_signal(signal.SIGHUP)
    eventually(lambda: all(map(has_ended, old)) and len(set(visitors.workers) - old) == 2)


@pytest.mark.parametrize(
    ("server", "framework"),
    [pytest.param(*each, marks=[] if each in SHORT else pytest.mark.long) for each in COMMANDS],
)
def test_every_record_is_stored_once(node, tmp_path, eventually, launch, *, server, framework):
    words = command(server, framework, port := held_port())
    relay, visitors = started(node, gossip={"carry": "open"}), Visitors(f"127.0.0.1:{port}")
    (tmp_path / "settings.py").write_text(page_settings(tmp_path))
    code = "from settings import LOGGING" + COMMON + APPLICATIONS[framework] + AT_IMPORT
    (tmp_path / "shop.py").write_text(code)
    (tmp_path / "preload.py").write_text("import shop")
    (logged := tmp_path / "logged").touch()
    env = context_of(relay, tmp_path) | {"BROKER": f"redis://127.0.0.1:{port}"}
    env |= {"PYTHONPATH": INSTALLED} if INSTALLED else {}
    if has_broker := framework in {"celery", "rq"}:
        start_broker(launch, env, port, eventually)

    def serves():
        goal = len(logged.read_text().split()) + (10 if has_broker else 60)
        eventually(lambda: len(logged.read_text().split()) >= goal)

    def ships_without_help():
        wanted = {f"{name} {RECORDS - 1}" for name in logged.read_text().split()}
        eventually(lambda: wanted <= set(texts_in(relay, TOPIC)))

    with nullcontext() if has_broker else visitors.crowd():
        process = launch(words, env)
        serves()
        ships_without_help()
        node.process.send_signal(signal.SIGSTOP)
        try:
            serves()
            if server in WSGI_SERVERS:
                reload(process, visitors, eventually)
            kill_session(process)
            # A killed worker keeps the socket until it has exited, and uWSGI binds only once.
            eventually(lambda: has_broker or not is_listening(port))
            earlier, process = set(visitors.workers), launch(words, env)
            serves()
        finally:
            node.process.send_signal(signal.SIGCONT)
        ships_without_help()
        eventually(lambda: server not in WSGI_SERVERS or len(set(visitors.workers) - earlier) >= 2)
        process.terminate()
        assert process.wait(PATIENCE_S) in {0, -signal.SIGTERM}
    assert launch([sys.executable, "-m", "luxrelay", "logs", "ship"], env).wait(PATIENCE_S) == 0

    assert not re.search(HARM, output := (tmp_path / "log").read_text()), output
    stored = defaultdict(list)
    for name, number in map(str.split, texts_in(relay, TOPIC)):
        stored[name].append(int(number))
    assert all(len(stored[name]) == RECORDS for name in logged.read_text().split())
    assert all(each == list(range(len(each))) for each in stored.values())  # killed ones too
    assert_one_sequence(relay, TOPIC)
    assert not list(tmp_path.rglob("*.records"))
