"""Stands in for scheduler, kubelet and CoreDNS: runs the pods that the real controllers create.

It follows the kubelet in what a relay depends on: the owners and modes that ``fsGroup`` gives,
projected files behind a link that is replaced, the readiness probe, preStop and the grace period.
Names come from the EndpointSlices, so the real controller decides whether an unready pod has one.
"""

import base64
import os
import re
import stat
import tempfile
import threading
import time
from collections import defaultdict
from contextlib import closing, suppress
from datetime import UTC, datetime
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from .container import Container, Mount, Specification
from .control_plane import ControlPlane
from .engine import Engine

DOMAIN = "cluster.local"
_NODE = "sandbox"
_POLL_S, _RESTART_S, _SIGTERM_S = 0.5, 10, 2


def run_kubelet(engine: Engine, api: ControlPlane) -> None:
    api.call("POST", "/api/v1/nodes", {"metadata": {"name": _NODE}})
    pods: dict[str, _Pod] = {}
    while True:
        for listed in api.call("GET", "/api/v1/pods").get("items", ()):
            if (uid := listed["metadata"]["uid"]) not in pods:
                pods[uid] = _Pod(engine, api, listed)
                threading.Thread(target=pods[uid].run, daemon=True).start()
            if "deletionTimestamp" in listed["metadata"]:
                pods[uid].deleted.set()
        slices = api.call("GET", "/apis/discovery.k8s.io/v1/endpointslices")
        engine.names.records = _records(slices.get("items", ()))
        time.sleep(_POLL_S)


def _records(slices) -> dict[str, list[str]]:
    records = defaultdict(list)
    for each in slices:
        service = each["metadata"]["labels"]["kubernetes.io/service-name"]
        name = f"{service}.{each['metadata']['namespace']}.svc.{DOMAIN}"
        for endpoint in each["endpoints"] or ():
            if endpoint["conditions"]["ready"] and "hostname" in endpoint:
                records[name] += endpoint["addresses"]
                records[f"{endpoint['hostname']}.{name}"] += endpoint["addresses"]
    return records


class _Pod:
    """A pod of one container."""

    def __init__(self, engine: Engine, api: ControlPlane, pod: dict) -> None:
        self.deleted = threading.Event()
        self._engine, self._api, self._metadata, self._spec = (
            engine,
            api,
            pod["metadata"],
            pod["spec"],
        )
        (self._container,) = self._spec["containers"]
        self._name = self._metadata["name"]
        self._namespace = f"/api/v1/namespaces/{self._metadata['namespace']}"
        self._path = f"{self._namespace}/pods/{self._name}"
        self._folder = engine.state / "pods" / self._metadata["uid"]
        self._group = self._spec["securityContext"].get("fsGroup")
        self._projected: dict[str, dict[str, bytes]] = {}

    def run(self) -> None:
        binding = {"metadata": {"name": self._name}, "target": {"name": _NODE}}
        self._api.call("POST", f"{self._path}/binding", binding)
        spec = self._specification()
        while not self.deleted.is_set():
            container = self._engine.start(spec)
            self._watch(container)
            self._report(container, ready=False)
            self.deleted.wait(_RESTART_S)
            self._terminate(container)
        gone = {"gracePeriodSeconds": 0, "preconditions": {"uid": self._metadata["uid"]}}
        self._api.call("DELETE", self._path, gone)

    def _watch(self, container: Container) -> None:
        """Probe until the container ends or the pod is deleted."""
        probe, ready, failures = self._container["readinessProbe"], False, 0
        self._report(container, ready=False)
        while not self.deleted.wait(probe["periodSeconds"]) and container.exit_code() is None:
            failures = 0 if self._probe(container, probe) else failures + 1
            if (not failures and not ready) or (ready and failures >= probe["failureThreshold"]):
                ready = not ready
                self._report(container, ready=ready)
            for volume in self._spec["volumes"]:
                if "projected" in volume:
                    self._project(volume)

    def _probe(self, container: Container, probe: dict) -> bool:
        ports = {each["name"]: each["containerPort"] for each in self._container["ports"]}
        port = ports.get(probe["httpGet"]["port"], probe["httpGet"]["port"])
        pages = HTTPConnection(container.address, port, timeout=probe["timeoutSeconds"])
        with closing(pages), suppress(OSError, HTTPException):
            pages.request("GET", probe["httpGet"]["path"], headers={"Connection": "close"})
            return 200 <= pages.getresponse().status < 400
        return False

    def _terminate(self, container: Container) -> None:
        until = time.monotonic() + self._spec["terminationGracePeriodSeconds"]
        hook = self._container.get("lifecycle", {}).get("preStop")
        if hook and container.exit_code() is None:
            passed = container.succeeds(hook["exec"]["command"], until - time.monotonic())
            with self._engine.log(self._name).open("a") as log:
                log.write(f"--- preStop {'passed' if passed else 'failed'}\n")
        container.stop(max(until - time.monotonic(), _SIGTERM_S))

    def _report(self, container: Container, *, ready: bool) -> None:
        now = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"
        state = {"name": self._container["name"], "image": self._container["image"], "imageID": ""}
        state |= {"ready": ready, "restartCount": 0, "state": {"running": {}}}
        status = {
            "phase": "Running",
            "podIP": container.address,
            "podIPs": [{"ip": container.address}],
            "conditions": [{"type": "Ready", "status": str(ready), "lastTransitionTime": now}],
            "containerStatuses": [state],
        }
        self._api.call("PATCH", f"{self._path}/status", {"status": status})

    def _specification(self) -> Specification:
        container, security = self._container, self._spec["securityContext"]
        variables = {each["name"]: self._value(each) for each in container.get("env", ())}
        volumes = {each["name"]: self._volume(each) for each in self._spec["volumes"]}

        def expanded(key: str) -> list[str]:
            words = container.get(key, ())
            return [re.sub(r"\$\((\w+)\)", lambda x: variables.get(x[1], x[0]), x) for x in words]

        return Specification(
            name=self._name,
            image=self._engine.image(container["image"], self._name),
            entrypoint=expanded("command"),
            command=expanded("args"),
            environment=variables,
            user=f"{security['runAsUser']}:{security['runAsGroup']}",
            groups=[self._group] if self._group else [],
            mounts=[
                Mount(each["mountPath"], volumes[each["name"]], each.get("readOnly", False))
                for each in container["volumeMounts"]
            ],
            read_only=container["securityContext"].get("readOnlyRootFilesystem", False),
        )

    def _value(self, variable: dict) -> str:
        if "valueFrom" not in variable:
            return variable.get("value", "")
        field = variable["valueFrom"]["fieldRef"]["fieldPath"]
        return self._metadata[field.removeprefix("metadata.")]

    def _volume(self, volume: dict) -> Path:
        path = self._folder / volume["name"]
        if claim := volume.get("persistentVolumeClaim"):
            found = self._get(f"persistentvolumeclaims/{claim['claimName']}")
            path = self._engine.state / "volumes" / found["metadata"]["uid"]
            if not path.exists():  # a new ext4 file system
                path.mkdir(parents=True)
                (path / "lost+found").mkdir(mode=0o700)
            policy = self._spec["securityContext"].get("fsGroupChangePolicy")
            if policy != "OnRootMismatch" or path.stat().st_gid != self._group:
                self._give_to_group(path, 0o660)
        elif "projected" in volume:
            self._project(volume)
        else:
            path.mkdir(parents=True)
            path.chmod(0o777)
        return path

    def _project(self, volume: dict) -> None:
        files, path = {}, self._folder / volume["name"]
        for source in volume["projected"]["sources"]:
            ((kind, named),) = source.items()
            data = self._get(f"{kind.lower()}s/{named['name']}").get("data")
            if data is None:
                return
            decode = base64.b64decode if kind == "secret" else str.encode
            items = named.get("items") or [{"key": key, "path": key} for key in data]
            files |= {each["path"]: decode(data[each["key"]]) for each in items}
        if files == self._projected.get(volume["name"]):
            return
        self._projected[volume["name"]] = files
        path.mkdir(parents=True, exist_ok=True)
        version = Path(tempfile.mkdtemp(prefix="..", dir=path))
        version.chmod(0o755)
        for name, content in files.items():
            (version / name).parent.mkdir(exist_ok=True)
            (version / name).write_bytes(content)
            (version / name).chmod(volume["projected"]["defaultMode"])
        self._give_to_group(version, 0o440)
        before = (path / "..data").resolve()
        (path / "..data_tmp").symlink_to(version.name)
        (path / "..data_tmp").replace(path / "..data")
        for entry in version.iterdir():
            with suppress(FileExistsError):
                (path / entry.name).symlink_to(f"..data/{entry.name}")
        if before.name != "..data":
            before.rename(self._folder / before.name)  # gone, as the container sees it

    def _give_to_group(self, folder: Path, mask: int) -> None:
        for path in (folder, *folder.rglob("*")) if self._group else ():
            os.chown(path, -1, self._group)
            more = stat.S_ISGID | 0o110 if path.is_dir() else 0
            path.chmod(stat.S_IMODE(path.stat().st_mode) | mask | more)

    def _get(self, resource: str) -> dict:
        return self._api.call("GET", f"{self._namespace}/{resource}")
