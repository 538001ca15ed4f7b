"""The files for Compose and Kubernetes fit the relays; tests/deployment runs them."""

import json
import re
import shlex
from pathlib import Path

import pytest
import yaml

from luxrelay.cli.main import main
from luxrelay.node.certificates.validity import certificates_in, hosts_of
from luxrelay.node.config.loading import load_config, problems_of

CONTAINERFILE = (Path(__file__).parents[3] / "deploy/container/Containerfile").read_text()
INIT = "cluster init --queue /jobs/1/a=g --out ."


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    def typed(line, code=0):
        try:
            ended = main(shlex.split(line))
        except SystemExit as error:
            ended = error.code
        said = capsys.readouterr()
        assert ended == code, said.err
        return said.err if code else said.out

    return typed


def read(name):
    return list(yaml.safe_load_all(Path(name).read_text()))


def mounted(files, folder):
    """Return the configuration that a relay loads from only the files that it is given."""
    for target, source in files.items():
        (folder / target).parent.mkdir(parents=True, exist_ok=True)
        (folder / target).hardlink_to(source)
    assert not problems_of(folder / "relay.toml")
    config = load_config(folder / "relay.toml")
    assert not config.warnings
    assert {each.name for each in config.keys_dir.iterdir()} == {"identity.pem", "tokens.json"}
    assert config.max_storage_bytes == 8 * 1024**3  # whatever the size of the file system
    assert f" {config.data_dir.parent} {config.spare_dir}\n" in CONTAINERFILE  # the user owns both
    return config


def test_compose_gives_each_relay_its_files_a_name_and_a_port(run):
    said = json.loads(run(f"{INIT} --compose --port 7643 --image example.org:5000/r:1 --json"))
    (project,) = read("compose.yaml")
    granted = {
        each["target"].removeprefix("/run/secrets/"): project["secrets"][each["source"]]["file"]
        for each in project["services"]["secrets"]["secrets"]
    }

    assert said["files"] == ["compose.yaml", "rolling-update.sh"]
    assert not any("ca.key" in source or "app.token" in source for source in granted.values())
    names = ["relay-1", "relay-2", "relay-3"]
    for name, url in zip(names, said["published"], strict=True):
        service = project["services"][name]
        own = {x.partition("/")[2]: at for x, at in granted.items() if x.startswith(name)}
        config = mounted(own, Path("mounted", name))
        assert own["keys/identity.pem"] == f"./{name}/keys/identity.pem"
        assert service["image"] == "example.org:5000/r:1"
        assert service["ports"] == [f"{url.removeprefix('https://')}:7643"]
        assert (config.gateway.listen, config.http_listen) == ("0.0.0.0:7643", "0.0.0.0:7642")
        assert "7642" in service["healthcheck"]["test"][-1]
        assert config.sync_peers == tuple(f"{x}:7641" for x in names if x != name)
        assert f"{name}-data:{config.data_dir.parent}" in service["volumes"]
        assert f"{name}-spare:{config.spare_dir}" in service["volumes"]
        assert f"{name}-spare" in project["volumes"]
        assert int(service["stop_grace_period"][:-1]) * 1000 > config.stop_grace_ms
        assert list(service["depends_on"]) == ["secrets"]
    assert len(set(said["published"])) == 3
    assert f"in {' '.join(names)};" in Path("rolling-update.sh").read_text()


@pytest.mark.parametrize(("namespace", "count"), [("bus", 3), ("no", 2), ("123", 5)])
def test_kubernetes_gives_each_pod_its_files_and_the_name_that_its_peers_dial(
    run, namespace, count
):
    run(f"{INIT} --kubernetes {namespace} --relays {count}")
    (kustomization,) = read("kustomization.yaml")
    service, budget, _, stateful_set = read("kubernetes.yaml")
    spec, pod = stateful_set["spec"], stateful_set["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    secrets, config_maps = (
        {x["name"]: {Path(file).name: file for file in x["files"]} for x in kustomization[kind]}
        for kind in ("secretGenerator", "configMapGenerator")
    )
    ports = {each["name"]: each["containerPort"] for each in container["ports"]}
    first = spec["ordinals"]["start"]
    pods = [f"{stateful_set['metadata']['name']}-{first + n}" for n in range(spec["replicas"])]
    hosts = {x: f"{x}.{spec['serviceName']}.{namespace}.svc" for x in pods}

    assert (kustomization["namespace"], len(pods)) == (namespace, count)
    assert not any("ca.key" in files for files in secrets.values())
    for name, host in hosts.items():
        folder = str(Path(container["args"][-1].replace("$(POD_NAME)", name)).parent)
        (mount,) = (x["name"] for x in container["volumeMounts"] if x["mountPath"] == folder)
        (volume,) = (x["projected"] for x in pod["volumes"] if x["name"] == mount)
        config_map, secret = volume["sources"][0]["configMap"], volume["sources"][1]["secret"]
        files = {x["path"]: secrets[secret["name"]][x["key"]] for x in secret["items"]}
        config = mounted(files | config_maps[config_map["name"]], Path("mounted", name))
        (certificate,) = certificates_in(Path(files["relay.pem"]).read_bytes())
        assert (config.name, volume["defaultMode"]) == (name, 0o440)
        assert set(config.sync_peers) == {
            f"{x}:{ports['sync']}" for x in hosts.values() if x != host
        }
        assert (
            config.http_listen == f"0.0.0.0:{ports[container['readinessProbe']['httpGet']['port']]}"
        )
        assert host in config.http_hosts
        assert {host, f"{host}.cluster.local"} <= {*config.gateway.hosts} & {*hosts_of(certificate)}

    # Without either, no relay would ever become ready.
    assert (service["spec"]["publishNotReadyAddresses"], spec["podManagementPolicy"]) == (
        True,
        "Parallel",
    )
    assert budget["spec"] == {"maxUnavailable": 1, "selector": spec["selector"]}
    claims = [each["metadata"]["name"] for each in spec["volumeClaimTemplates"]]
    writable = {x["name"]: x["mountPath"] for x in container["volumeMounts"] if "readOnly" not in x}
    assert [Path(writable[each]) for each in claims] == [config.data_dir.parent, config.spare_dir]
    hook = container["lifecycle"]["preStop"]["exec"]["command"][-1]
    wait_s = int(re.search(r"--wait-s (\d+)", hook)[1])
    assert pod["terminationGracePeriodSeconds"] > wait_s + config.stop_grace_ms / 1000
    assert ("--replicas 1" in hook) == (count == 2)
    user = pod["securityContext"]
    assert (
        f"USER {user['runAsUser']}:{user['fsGroup']}\nVOLUME {config.data_dir.parent}\n"
        in CONTAINERFILE
    )


@pytest.mark.parametrize(
    ("options", "code", "words"),
    [
        ("--compose --kubernetes bus", 2, "not allowed with"),
        ("--kubernetes Bus", 2, "a-z 0-9"),
        ("--compose --image 'a\"b'", 2, "expected a name"),
        ("--image luxrelay", 1, "add --compose"),
        ("--compose --host a --host b", 1, "--host"),
        ("--kubernetes bus --data-dir /data", 1, "--data-dir"),
        ("--compose --port 65530", 1, "do not fit"),
    ],
)
def test_options_that_do_not_fit_write_nothing(run, options, code, words):
    assert words in run(f"{INIT} {options}", code)
    assert not list(Path().iterdir())


def test_the_network_policy_admits_spark_with_a_token_and_no_admin_port(run):
    run(f"{INIT} --kubernetes bus")
    rules = read("kubernetes.yaml")[2]["spec"]["ingress"]

    for_all = {each["port"] for rule in rules if "from" not in rule for each in rule["ports"]}
    assert for_all == {9641, 9642, 9643, 9645}


def test_certificates_are_renewed_with_their_names_and_the_relays_stay(run):
    run(f"{INIT} --kubernetes bus")
    certificate = Path("relay-2/relay.pem")
    (before,) = certificates_in(certificate.read_bytes())

    assert "kubectl apply -k" in run("cluster renew --dir .")
    (after,) = certificates_in(certificate.read_bytes())
    assert after != before
    assert set(hosts_of(after)) == set(hosts_of(before))
    for change in ("add --host a.example.org", "remove relay-3"):
        refusal = run(f"cluster {change} --dir .", 1)
        assert "keeps the relays" in refusal
        assert "`luxrelay cluster retire`" in refusal
