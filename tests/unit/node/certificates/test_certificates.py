"""A relay's view of its certificates, and the commands that renew them; nothing listens."""

import json
import shutil
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID
from dated_certificates import redate  # in tests/support

from luxrelay.cli.main import main
from luxrelay.node.certificates.in_use import Certificates
from luxrelay.node.certificates.validity import DAY_MS, certificates_in, hosts_of, is_issuer
from luxrelay.node.config.loading import load_config
from luxrelay.node.deployment.authority import Authority, Pem

HOME, KEY = Path("cluster/relay-1"), Path("cluster/ca.key")
PEM, CA, CONFIG = HOME / "relay.pem", HOME / "ca.pem", HOME / "relay.toml"


@pytest.fixture(autouse=True)
def run(tmp_path, monkeypatch, capsys):
    """Runs a command beside the folder of a new cluster, and returns all that it printed."""
    monkeypatch.chdir(tmp_path)

    def typed(line, code=0):
        ended, said = main(line.split()), capsys.readouterr()
        assert ended == code, said
        return said.out + said.err

    typed("cluster init --host a.example.org --host b.example.org --topic /a/1/b")
    return typed


class Relay(Certificates):
    """The certificates of relay-1, under a clock that a test sets forward."""

    def __init__(self):
        self.days = 0
        super().__init__(load_config(CONFIG), lambda: int(time.time() * 1000) + self.days * DAY_MS)

    def settle(self):
        for _ in range(11):
            self.look()
        return [(each.text, each.failing) for each in self.problems()]


def files():
    return {each: each.read_bytes() for each in Path().rglob("*") if each.is_file()}


def authority_with(days):
    redate(Path("cluster/ca.pem"), KEY, ends_days=days)
    for copy in Path("cluster").glob("*/ca.pem"):
        shutil.copy("cluster/ca.pem", copy)


def test_a_warning_comes_before_the_failure():
    relay = Relay()
    relay.days = 794
    assert not relay.settle()
    relay.days = 820
    ((text, failing),) = relay.settle()
    assert "gateway.tls_certificate and sync.tls_certificate expires in 3.0 days" in text
    assert not failing
    assert {name: round(days) for name, days in relay.stats().days_left.items()} == {
        "gateway.tls_certificate": 3,
        "sync.tls_certificate": 3,
        "sync.tls_client_ca": 2828,
        "sync.tls_peer_ca": 2828,
    }
    relay.days = 824
    assert [failing for _, failing in relay.settle()] == [True]
    assert not relay.stats().valid["gateway.tls_certificate"]


@pytest.mark.parametrize(
    ("file", "begins", "ends", "words", "code"),
    [
        (PEM, -10, 3, "expires in 3.0 days", 0),
        (PEM, -9, -1, "expired at", 1),
        (PEM, 1, 800, "is not valid before", 1),
        (CA, -900, 80, "authority's certificate", 0),
        (CA, -9, -1, "sync.tls_peer_ca expired at", 1),
    ],
)
def test_check_names_what_is_on_disk(run, *, file, begins, ends, words, code):
    redate(file, KEY, begins_days=begins, ends_days=ends)
    assert words in run(f"node check --config {CONFIG}", code)
    assert words in run(f"node check --json --config {CONFIG}", code)


def test_a_relay_that_clients_still_reach_is_not_failed():
    """Its gateway has a certificate of its own, which is renewed whatever the other files hold."""
    shutil.copy(PEM, HOME / "public.pem")
    before, name, after = CONFIG.read_text().rpartition("relay.pem")
    CONFIG.write_text(f"{before}public.pem{after}")
    redate(HOME / name, KEY, ends_days=-1)
    relay = Relay()
    assert [failing for _, failing in relay.settle()] == [False]
    CA.unlink()
    redate(HOME / "public.pem", KEY, ends_days=50)
    relay.settle()
    assert round(relay.stats().days_left["gateway.tls_certificate"]) == 50


def test_an_expired_authority_beside_the_one_in_use_is_no_problem():
    old = Authority("old", datetime(2001, 1, 1, tzinfo=UTC)).own.certificate
    CA.write_bytes(old + CA.read_bytes())
    assert not Relay().settle()


def of_another_authority():
    other = Authority("other", datetime.now(UTC))
    issued = other.issue("relay-1", ["a.example.org"])
    PEM.write_bytes(issued.certificate + other.own.certificate)
    (HOME / "relay.key").write_bytes(issued.key)


def issued(hosts=("a.example.org",), key=b""):
    """Let the cluster's authority sign another certificate for relay-1."""
    saved = Pem(CA.read_bytes(), KEY.read_bytes())
    made = Authority("", datetime.now(UTC), saved).issue("relay-1", hosts, key)
    PEM.write_bytes(made.certificate)
    (HOME / "relay.key").write_bytes(made.key)


def for_servers_only():
    redate(PEM, KEY, ends_days=90, purposes=[ExtendedKeyUsageOID.SERVER_AUTH])


def with_a_p521_key():
    key = ec.generate_private_key(ec.SECP521R1())
    issued(key=key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))


def of_relay_2(*names):
    for name in names:
        shutil.copy(f"cluster/relay-2/{name}", HOME)


HARM = {
    "empty": (lambda: PEM.write_bytes(b""), "incomplete"),
    "absent": (CA.unlink, "unreadable"),
    "half": (lambda: PEM.write_bytes(PEM.read_bytes()[:300]), "incomplete"),
    "half a list": (lambda: CA.write_bytes((CA.read_bytes() * 2)[:-90]), "incomplete"),
    "mismatched": (lambda: of_relay_2("relay.pem"), "not the key"),
    "misplaced": (lambda: of_relay_2("relay.pem", "relay.key"), "not for a.example.org"),
    "for servers only": (for_servers_only, "clientAuth"),
    "P-521": (with_a_p521_key, "gRPC does not verify"),
    "expired": (lambda: redate(PEM, KEY, ends_days=-1), "expired"),
    "untrusted": (of_another_authority, "lacks the issuer"),
    "other authority": (lambda: shutil.copy("cluster/spark/client.pem", CA), "lacks the issuer"),
}


@pytest.mark.parametrize("kind", HARM)
def test_harmful_files_are_not_used(kind):
    relay, good = Relay(), files()
    used = relay.sync(), relay.peers(), relay.gateway()
    harm, words = HARM[kind]
    harm()
    ((text, failing),) = relay.settle()
    assert words in text
    assert not failing
    assert relay.stats().refused
    assert (relay.sync(), relay.peers(), relay.gateway()) == used
    for path, data in good.items():
        path.write_bytes(data)
    assert not relay.settle()


def test_files_are_used_once_they_stop_changing_and_are_valid():
    relay = Relay()
    used = relay.sync()
    for days in (100, 200):
        redate(PEM, KEY, ends_days=days)
        relay.look()
    assert relay.sync() is used
    redate(PEM, KEY, begins_days=1, ends_days=300)
    assert "not valid before" in relay.settle()[0][0]
    relay.days = 2
    assert not relay.settle()
    assert relay.sync().certificate == relay.peers().certificate == PEM.read_bytes()


def test_renewal_after_everything_has_expired(run):
    """In a folder without Spark's files, whose key was moved away."""
    shutil.rmtree("cluster/spark")
    authority_with(-1)
    redate(PEM, KEY, ends_days=-1)
    PEM.chmod(0o640)
    KEY.rename("safe.key")
    relay, before = Relay(), files()
    assert "cluster authority new" in run("cluster renew", 1)
    assert files() == before

    said = run("cluster renew --ca-key safe.key")
    assert "to every application" in said
    assert "--relay a.example.org:9641 --relay b.example.org:9641 --tls-ca" in said
    assert not relay.settle()
    assert PEM.stat().st_mode & 0o777 == 0o640
    assert (HOME / "relay.key").read_bytes() == before[HOME / "relay.key"]
    (earlier,) = certificates_in(before[CA])
    for path in (PEM, Path("cluster/spark/client.pem")):
        assert is_issuer(earlier, certificates_in(path.read_bytes())[0])


def test_renewal_keeps_what_an_operator_has_added(run):
    authority = Authority("", datetime.now(UTC), Authority("partner", datetime.now(UTC)).own)
    CA.write_bytes(CA.read_bytes() + authority.own.certificate)
    foreign = authority.issue("relay-2", ["b.example.org"]).certificate
    Path("cluster/relay-2/relay.pem").write_bytes(foreign)
    CONFIG.write_text(CONFIG.read_text().replace("a.example.org", "c.example.org"))
    run("cluster authority new")
    said = json.loads(run("cluster renew --json", 1))
    assert [each["name"] for each in said["renewed"]] == ["relay-1", "spark"]
    run("cluster authority retire")
    assert Path("cluster/relay-2/relay.pem").read_bytes() == foreign
    assert authority.own.certificate in CA.read_bytes()
    assert {"a.example.org", "c.example.org"} < {*hosts_of(certificates_in(PEM.read_bytes())[0])}


def test_steps_out_of_order_change_nothing(run):
    assert "only one authority" in run("cluster authority retire", 1)
    run("cluster authority new")
    before = files()
    assert "already has a new authority" in run("cluster authority new", 1)
    assert "relay-1, relay-2, spark" in run("cluster authority retire", 1)
    assert files() == before
    run("cluster add --host c.example.org")
    assert len(certificates_in(Path("cluster/relay-3/ca.pem").read_bytes())) == 2


@pytest.mark.parametrize("days", [1, 6, 45, 64, 90])
def test_a_short_certificate_warns_only_after_its_renewal_was_due(days):
    for left, warns in ((0.3, False), (0.2, True)):
        redate(PEM, KEY, begins_days=(left - 1) * days, ends_days=left * days)
        relay = Relay()
        assert bool(relay.problems()) == warns
        assert round(relay.stats().share_left["sync.tls_certificate"], 2) == left


def test_a_certificate_must_keep_the_name_that_peers_dial():
    issued(["a.example.org", "public.example.org"])
    relay = Relay()
    issued(["public.example.org"])
    assert "not for a.example.org" in relay.settle()[0][0]
    issued(["a.example.org"])
    assert not relay.settle()


@pytest.mark.parametrize("kind", ["empty", "half a list", "for servers only", "P-521"])
def test_check_refuses_what_a_reload_refuses(run, kind):
    harm, words = HARM[kind]
    harm()
    assert words in run(f"node check --config {CONFIG}", 1)


def test_an_empty_list_of_authorities_is_an_error_and_admits_nobody(run):
    CA.write_bytes(b"")
    assert "ca.pem" in run(f"node check --config {CONFIG}", 1)
