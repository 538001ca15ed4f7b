"""A real Kubernetes control plane on the sandbox's loopback: etcd, API server and controllers."""

import json
import secrets
import ssl
import subprocess
from contextlib import closing, suppress
from datetime import UTC, datetime
from http.client import HTTPSConnection
from pathlib import Path

from luxrelay.node.deployment.authority import Authority

from .engine import wait_for

_PORT = 6443
_CONTROLLERS = "statefulset,endpointslice,disruption,serviceaccount,pvc-protection,garbagecollector"


class ControlPlane:
    """Starts at once, and ends with the sandbox."""

    def __init__(self, state: Path) -> None:
        self._state, self._token = state, secrets.token_hex(16)
        authority = Authority("sandbox", datetime.now(UTC))
        own = authority.issue("kubernetes", ["127.0.0.1"])
        certificate, key, tokens = (state / f"api.{x}" for x in ("pem", "key", "tokens"))
        certificate.write_bytes(own.certificate + authority.own.certificate)
        key.write_bytes(own.key)
        tokens.write_text(f"{self._token},admin,admin,system:masters\n")
        self._tls = ssl.create_default_context(cafile=certificate)
        self._write_kubeconfig(certificate)
        self._start("etcd", f"--data-dir={state / 'etcd'}")
        self._server = self._start(
            "kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", "--bind-address=127.0.0.1",
            f"--secure-port={_PORT}", f"--tls-cert-file={certificate}",
            f"--tls-private-key-file={key}", f"--token-auth-file={tokens}",
            f"--service-account-key-file={certificate}",
            f"--service-account-signing-key-file={key}",
            "--service-account-issuer=https://kubernetes.default.svc",
            "--advertise-address=10.89.0.1", "--service-cluster-ip-range=10.89.255.0/24",
        )  # fmt: skip
        wait_for(self._is_ready, f"the API server; see {state / 'kube-apiserver.log'}")
        self._start(
            "kube-controller-manager", f"--kubeconfig={state / 'kubeconfig'}", "--secure-port=0",
            f"--controllers={_CONTROLLERS}", "--leader-elect=false",
        )  # fmt: skip

    def call(self, method: str, path: str, body: object = None) -> dict:
        """Return the answer, which is a ``Status`` if the call failed."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind}
        with closing(HTTPSConnection("127.0.0.1", _PORT, timeout=60, context=self._tls)) as server:
            server.request(method, path, body and json.dumps(body), headers)
            return json.load(server.getresponse())

    def _is_ready(self) -> bool:
        assert self._server.poll() is None, (self._state / "kube-apiserver.log").read_text()
        with suppress(OSError):
            return self.call("GET", "/api/v1/namespaces/default")["kind"] == "Namespace"
        return False

    def _start(self, *command: str) -> subprocess.Popen[bytes]:
        with (self._state / f"{command[0]}.log").open("w") as log:
            return subprocess.Popen(command, stdout=log, stderr=log)

    def _write_kubeconfig(self, authority: Path) -> None:
        cluster = {"server": f"https://127.0.0.1:{_PORT}", "certificate-authority": str(authority)}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "sandbox", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": self._token}}],
            "contexts": [{"name": "sandbox", "context": {"cluster": "sandbox", "user": "admin"}}],
            "current-context": "sandbox",
        }
        (self._state / "kubeconfig").write_text(json.dumps(config))
