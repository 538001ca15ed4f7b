"""The page on certificates, at relays that run throughout."""

import json
import shlex
import socket
import ssl
from contextlib import closing, suppress
from pathlib import Path

import pytest
from clusters import Cluster  # in tests/support
from dated_certificates import redate
from relay_pages import get, is_ready, problems
from tests.integration.manual.test_docs_commands import typed

from luxrelay import Client, connect
from luxrelay.bus import topic_namespace
from luxrelay.cli.main import main
from luxrelay.errors import SyncUnreachableError
from luxrelay.node.folder import read_runtime
from luxrelay.spark.source.connection import connect as connect_as_spark
from luxrelay.spark.source.options import SourceOptions
from luxrelay.sync import ClientTls, RelaySyncClient

PAGE = "docs/how-to/certificates.md"
TOPIC = "/chat/1/room"
FOLDER = Path("production")
SPARK = [FOLDER / "spark" / name for name in ("ca.pem", "client.pem", "client.key")]


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    def typed_line(line, code=0):
        ended, said = main(shlex.split(line)[1:]), capsys.readouterr()
        assert ended == code, said
        return said.out

    return typed_line


def runtime(number):
    return read_runtime(FOLDER / f"relay-{number}" / "data")


def shows_its_file(number):
    """Whether each of a relay's five ports shows the certificate on disk, and that is trusted."""
    context, at = ssl.create_default_context(cafile=SPARK[0]), runtime(number)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.load_cert_chain(*SPARK[1:])
    context.set_alpn_protocols(["h2", "http/1.1"])
    wanted = ssl.PEM_cert_to_DER_cert((FOLDER / f"relay-{number}" / "relay.pem").read_text())
    shown = []
    for address in (at.sync, at.gateway, at.admin, at.grpc, at.grpc_admin):
        host, port = address.split(":")
        with (
            suppress(ssl.SSLError),
            socket.create_connection((host, int(port)), 60) as raw,
            context.wrap_socket(raw, server_hostname=host) as secured,
        ):
            shown.append(secured.getpeercert(binary_form=True))
    return shown == [wanted] * 5


@pytest.mark.slow
@pytest.mark.long
def test_the_page(run, tmp_path, eventually):
    """Relay 2 starts with an expired certificate, and the authority's key is lost on the way."""
    renew, *replace = typed(PAGE)
    init = f"luxrelay cluster init --relays 2 --tls --topic {TOPIC} --out {FOLDER} --json"
    said = json.loads(run(init))
    grpc = '[gateway]\ngrpc_listen = "127.0.0.1:0"\ngrpc_admin_listen = "127.0.0.1:0"'
    for path in FOLDER.glob("*/relay.toml"):
        path.write_text(path.read_text().replace("[gateway]", grpc))
    redate(FOLDER / "relay-2/relay.pem", FOLDER / "ca.key", ends_days=-1)
    doctor = f"luxrelay doctor --config {FOLDER}/relay-2/relay.toml"
    tls, old = ssl.create_default_context(cafile=said["caFile"]), ClientTls.from_files(*SPARK)
    token = Path(said["tokenFile"]).read_text().strip()
    with closing(Cluster(tmp_path / FOLDER)) as cluster:
        assert "expired at" in run(doctor, 1)
        cluster.start(1, 2)
        eventually(lambda: "expired at" in str(problems(runtime(2))))
        assert not is_ready(runtime(2))
        assert "expired at" in run(doctor, 1)

        run(renew)
        eventually(lambda: is_ready(runtime(1)) and is_ready(runtime(2)), every_s=0.2)
        (FOLDER / "ca.key").unlink()
        relay = connect(f"https://{runtime(1).gateway}", token, tls=tls)
        with Client(relay, replicas=2) as out:
            for step in replace:
                run(step)
                eventually(lambda: shows_its_file(1) and shows_its_file(2), every_s=0.5)
                out.publish(
                    TOPIC, step
                )  # it trusts only the old authority, so its connection has lasted

        def is_locked_out(address):
            trusting = ClientTls(ca=SPARK[0].read_bytes(), certificate=old.certificate, key=old.key)
            with RelaySyncClient(address, tls=trusting) as client, suppress(SyncUnreachableError):
                return not client.get_head(topic_namespace(TOPIC))
            return True

        options = SourceOptions.parse({k: cluster.moved(v) for k, v in said["spark"].items()})
        for address in options.relays:
            eventually(lambda at=address: is_locked_out(at), every_s=0.5)
            with connect_as_spark(address, options) as client:
                client.get_head(topic_namespace(TOPIC))
        cluster.stop(1)
        runs = catch_up(2)["runs"]  # now, since a linked peer is listed only once when it is back
        cluster.start(1)  # relay 2 connects again, and must do so under the new authority
        eventually(lambda: (now := catch_up(2))["runs"] > runs and now["complete"], every_s=0.5)


def catch_up(number):
    return get(runtime(number).http, "/status")[1]["catch_up"]
