"""The page on containers, from an empty folder, under Compose and on Kubernetes."""

import itertools
import json
import shutil
import sys
import time
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml
from releases import source_of

from luxrelay import __version__

from .engine import wait_for
from .manual import GROUP, RELAYS, TOPIC, Shell, commands_under, quoted

CERTIFICATE = "python -c \"import ssl; print(ssl.get_server_certificate(('{}', 9643)), end='')\""


@dataclass(frozen=True)
class Platform:
    heading: str
    namespace: str
    image: str
    domain: str
    apply: str
    replace_volume: tuple[str, ...]

    def start(self, shell: Shell) -> None:
        shell.type(commands_under(self.heading))


COMPOSE = Platform(
    "Start with Compose", "", "luxrelay:0.10.0", "", "docker compose run --rm secrets",
    (
        "docker compose down relay-2",
        "docker volume rm PROJECT_relay-2-data",
        "docker compose up -d --wait relay-2",
    ),
)  # fmt: skip
KUBERNETES = Platform(
    "Start on Kubernetes", "bus", "example.org/luxrelay:0.10.0", ".luxrelay.bus.svc",
    "kubectl apply -k .", ("kubectl -n bus delete pvc/data-relay-2 pod/relay-2",),
)  # fmt: skip


def versions(shell: Shell) -> set[str]:
    logs = ((shell.sandbox.state / f"{name}.log").read_text() for name in RELAYS)
    return {log.rpartition('"version": "')[2].partition('"')[0] for log in logs}


def events_of(log: Path) -> dict[str, dict[str, list[float]]]:
    events = defaultdict(lambda: defaultdict(list))
    for line in log.read_text().splitlines():
        at, event, job = line.split()
        events[event][job].append(float(at))
    return events


def longest_pause_s(times: dict[str, list[float]]) -> float:
    return max(b - a for a, b in itertools.pairwise(sorted(min(x) for x in times.values())))


@pytest.mark.parametrize(
    ("platform", "heading"),
    [(COMPOSE, "Upgrade under Compose"), (KUBERNETES, "Upgrade on Kubernetes")],
    ids=["compose", "kubernetes"],
)
def test_an_upgrade_under_traffic_loses_and_repeats_no_job(shell, tmp_path, platform, heading):
    """From the last release; every relay gets a new address."""
    shutil.copytree(source_of(), tmp_path / "src")
    shell.sandbox.start(platform.namespace)
    shell.sandbox.set_environment(
        platform.image, Path(sys.prefix), {"PYTHONPATH": f"{tmp_path}/src"}
    )
    # The release writes the files too, since it refuses the keys that it does not know.
    init = "luxrelay cluster init"
    shell.type(commands_under(platform.heading).replace(init, f"PYTHONPATH={tmp_path}/src {init}"))
    before, log = shell.sandbox.call("addresses"), tmp_path / "jobs.log"
    assert versions(shell) == {"0.9.0"}
    log.touch()
    program = "python", "-P", str(Path(__file__).with_name("traffic.py"))
    submitter, *workers = (
        shell.start(*program, role, TOPIC, GROUP, str(log)) for role in ("submit", "work", "work")
    )

    def finish_more() -> None:
        wanted = len(events_of(log)["finished"]) + 100
        wait_for(lambda: len(events_of(log)["finished"]) >= wanted, "jobs to be finished")

    finish_more()
    shell.type(commands_under(heading))
    finish_more()
    submitter.communicate(timeout=120)
    acknowledged = events_of(log)["acknowledged"]
    wait_for(lambda: acknowledged.keys() <= events_of(log)["started"].keys(), "every job")
    time.sleep(20)  # workers return to the first relay, which must not repeat anything either
    for worker in workers:
        worker.communicate(timeout=120)

    started, finished = (events_of(log)[name] for name in ("started", "finished"))
    print(
        f"{len(acknowledged)} jobs, {sum(len(x) > 1 for x in started.values())} started twice; "
        f"longest pause {longest_pause_s(acknowledged):.1f} s in publishing, "
        f"{longest_pause_s(started):.1f} s in work"
    )
    assert [each.returncode for each in (submitter, *workers)] == [0, 0, 0]
    assert not [job for job, times in finished.items() if max(started[job]) > min(times)]
    assert versions(shell) == {__version__}
    assert set(before.values()).isdisjoint(shell.sandbox.call("addresses").values())
    for name in RELAYS if platform is KUBERNETES else ():
        assert "preStop passed" in (shell.sandbox.state / f"{name}.log").read_text()


def test_the_pods_of_a_running_cluster_get_a_second_volume(shell):
    shell.sandbox.start(KUBERNETES.namespace)
    init, *start = commands_under(KUBERNETES.heading).splitlines()
    shell.type(init)
    manifest, configs = shell.folder / "kubernetes.yaml", [*shell.folder.glob("*/relay.toml")]
    written = {path: path.read_text() for path in (manifest, *configs)}
    *others, relays = yaml.safe_load_all(written[manifest])
    (container,) = relays["spec"]["template"]["spec"]["containers"]
    container["volumeMounts"] = [x for x in container["volumeMounts"] if x["name"] != "spare"]
    assert relays["spec"]["volumeClaimTemplates"].pop()["metadata"]["name"] == "spare"
    manifest.write_text(yaml.safe_dump_all([*others, relays]))
    for path in configs:
        path.write_text(written[path].replace("spare_dir =", "# spare_dir ="))
    shell.type("\n".join(start))
    for name in RELAYS:
        shell.execute(name, "touch", "/var/lib/luxrelay/marker")
    rolled_out = "kubectl -n bus rollout status statefulset/relay --timeout=10m"

    manifest.write_text(written[manifest])
    shell.type(f"{commands_under('Add a volume')}\n{rolled_out}")

    for name in RELAYS:
        shell.execute(name, "test", "-e", "/var/lib/luxrelay/marker")
        shell.execute(name, "touch", "/var/lib/luxrelay-spare/marker")
        assert "preStop passed" in (shell.sandbox.state / f"{name}.log").read_text()

    # Naming the volume is an ordinary update, which Kubernetes must be able to make again.
    before = shell.sandbox.call("addresses")
    for path in configs:
        path.write_text(written[path])
    shell.type(f"{KUBERNETES.apply}\n{rolled_out}")
    assert set(before.values()).isdisjoint(shell.sandbox.call("addresses").values())
    assert shell.type(f"luxrelay sub {TOPIC} --count 1") == "hello\n"


@pytest.mark.parametrize("platform", [COMPOSE, KUBERNETES], ids=["compose", "kubernetes"])
def test_a_running_cluster_is_probed_and_changed(shell, platform):
    shell.sandbox.start(platform.namespace)
    platform.start(shell)
    addresses, second = shell.sandbox.call("addresses"), f"relay-2{platform.domain}"

    def status(url: str, host: str = "") -> str:
        header = f"-H 'Host: {host}'" if host else ""
        return shell.type(f"curl -s -o /dev/null -w '%{{http_code}}' {header} {url}")

    for host in (second, addresses["relay-2"]):
        assert status(f"{host}:9642/healthz") == status(f"{host}:9642/metrics") == "200"
    assert status(f"{second}:9642/healthz", "other.example") == "200"
    assert status(f"{second}:9642/status", "other.example") == "403"

    create = quoted("luxrelay token new --scope read reader")
    at = f"--gateway https://{second}:9643 --token-file app.token"
    shell.type(f"{create} --out reader.token {at}")
    shell.type(f"{quoted('luxrelay topic create /jobs/1/billing')} {at}")
    shell.type(quoted("luxrelay cluster renew --dir ."))
    shell.type(quoted(platform.apply))
    read = (
        f"luxrelay sub {TOPIC} --gateway https://{second}:9643 --token-file reader.token --count 1"
    )
    renewed = (shell.folder / "relay-2/relay.pem").read_text()
    wait_for(lambda: shell.succeeds(read), "the new token")
    wait_for(lambda: shell.type(CERTIFICATE.format(second)) == renewed, "the new certificate")
    assert shell.sandbox.call("addresses") == addresses

    marker = "/var/lib/luxrelay/marker"
    shell.execute("relay-2", "touch", marker)
    for command in platform.replace_volume:
        shell.type(quoted(command).replace("PROJECT", shell.folder.name))
    wait_for(lambda: shell.succeeds(f"curl -fs -m 5 {second}:9642/healthz"), "the refill")
    assert shell.type(read) == "hello\n"
    shell.execute("relay-2", "test", "!", "-e", marker)
    config = "/etc/luxrelay" + "/relay-2" * bool(platform.namespace) + "/relay.toml"
    shell.execute("relay-2", "luxrelay", "doctor", "--config", config)
    if platform is KUBERNETES:
        _check_with_the_api_server(shell)
    else:
        _check_a_name_is_looked_up_again(shell)


def _check_with_the_api_server(shell: Shell) -> None:
    # Warnings of the Pod Security Standard, and of deprecated fields, count as errors.
    shell.type("kubectl label namespace bus pod-security.kubernetes.io/warn=restricted")
    shell.type("kubectl -n bus rollout status statefulset/relay")
    shell.type(
        "kubectl kustomize . | sed 's/^  name: \\(lux\\)*relay$/&-copy/' | "
        "kubectl apply -f - --dry-run=server --validate=strict --warnings-as-errors"
    )

    def evict(name: str) -> str:
        body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        path = f"/api/v1/namespaces/bus/pods/{name}/eviction"
        return shell.type(f"echo '{json.dumps(body)}' | kubectl create --raw {path} -f - 2>&1 || :")

    wait_for(lambda: "Success" in evict("relay-1"), "an eviction")
    assert "disruption budget" in evict("relay-3")


def _check_a_name_is_looked_up_again(shell: Shell) -> None:
    """By itself, gRPC would pause for half a minute or more between its lookups by then."""
    program = Path(__file__).with_name("returning_peer.py")
    assert float(shell.type(f"python -P '{program}'")) < 15
