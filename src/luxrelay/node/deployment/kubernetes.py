"""The files that run a cluster on Kubernetes, for ``kubectl apply -k``. No I/O."""

from pathlib import PurePosixPath
from typing import Final

from luxrelay.node.deployment.containers import (
    CONFIG_DIR,
    KUSTOMIZATION_FILE,
    SPARE_VOLUME,
    STOP_S,
    USER,
    VOLUME,
    Deployment,
    can_stop_command,
    secret_files,
)
from luxrelay.node.deployment.plan import (
    APP_TOKEN_FILE,
    AUTHORITY_FILE,
    CONFIG_FILE,
    ClusterPlan,
    PlannedRelay,
    plan_relays,
)

_RESOURCES_FILE: Final = "kubernetes.yaml"
_CAN_STOP_S: Final = 300
_GRPC: Final = 2
"""The distance from the gateway's port to the one that the manual gives to its gRPC listener."""

_KUSTOMIZATION: Final = """\
# Written by `luxrelay cluster init`. Apply it with `kubectl apply -k .`, also after each change.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
# The certificates and the lists of peers contain this name.
namespace: "{namespace}"
resources: [{resources_file}]

# Their names end in a hash, so a change starts a rolling update. Add other files that a relay.toml
# names, such as policies.
configMapGenerator:
{config_maps}
# Their names stay, so running relays get new tokens and certificates without a restart.
secretGenerator:
{secrets}\
  # What an application needs.
  - name: luxrelay-app
    options: {{disableNameSuffixHash: true}}
    files: [{app_token}, {authority}]
"""

_CONFIG_MAP: Final = """\
  - name: lux{name}
    files: [{name}/{config_file}]
"""

_GENERATOR: Final = """\
  - name: lux{name}
    options: {{disableNameSuffixHash: true}}
    files:
{files}
"""

_RESOURCES: Final = """\
# Written by `luxrelay cluster init`, for Kubernetes 1.27 or later. {kustomization} applies it.
apiVersion: v1
kind: Service
metadata:
  name: luxrelay
  labels: {{app.kubernetes.io/name: luxrelay}}
spec:
  # Each relay gets a name of its own.
  clusterIP: None
  # A relay is not ready before it has reached a peer, so it needs that name earlier.
  publishNotReadyAddresses: true
  selector: {{app.kubernetes.io/name: luxrelay}}
  ports:
    - {{name: gateway, port: {gateway_port}}}
    - {{name: metrics, port: {http_port}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: luxrelay
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{app.kubernetes.io/name: luxrelay}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: luxrelay
spec:
  podSelector:
    matchLabels: {{app.kubernetes.io/name: luxrelay}}
  policyTypes: [Ingress]
  ingress:
    # Only the relays need the gossip port.
    - ports: [{{port: {gossip_port}}}]
      from:
        - podSelector:
            matchLabels: {{app.kubernetes.io/name: luxrelay}}
    - ports: [{{port: {sync_port}}}, {{port: {http_port}}}, {{port: {gateway_port}}}]
    # For Spark with a token, once gateway.grpc_listen is set.
    - ports: [{{port: {grpc_port}}}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: relay
spec:
  serviceName: luxrelay
  # Do not scale: each pod needs an identity, and an entry in its peers' files.
  replicas: {replicas}
  ordinals: {{start: 1}}
  # The default would start the second pod when the first is ready, which needs the second.
  # Updates still replace one pod at a time, and wait until it is ready, that is, refilled.
  podManagementPolicy: Parallel
  updateStrategy: {{type: RollingUpdate}}
  # Time for DNS caches to forget a pod's old address.
  minReadySeconds: 30
  selector:
    matchLabels: {{app.kubernetes.io/name: luxrelay}}
  template:
    metadata:
      labels: {{app.kubernetes.io/name: luxrelay}}
    spec:
      # The wait of preStop, and the relay's own shutdown.
      terminationGracePeriodSeconds: {grace_s}
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: {user}
        runAsGroup: {user}
        # Lets the relay write its volume, and read the secrets, which belong to root.
        fsGroup: {user}
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {{type: RuntimeDefault}}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{app.kubernetes.io/name: luxrelay}}
      containers:
        - name: relay
          image: "{image}"
          args: [node, run, --config, "{config_dir}/$(POD_NAME)/{config_file}"]
          env:
            - name: POD_NAME
              valueFrom: {{fieldRef: {{fieldPath: metadata.name}}}}
          ports:
            - {{name: gossip, containerPort: {gossip_port}}}
            - {{name: sync, containerPort: {sync_port}}}
            - {{name: metrics, containerPort: {http_port}}}
            - {{name: gateway, containerPort: {gateway_port}}}
          # No liveness probe: a restart cures few causes of a 503, and would interrupt a refill.
          readinessProbe:
            httpGet: {{path: /healthz, port: metrics}}
            periodSeconds: 5
            timeoutSeconds: 5
          # The relay serves on until its peers are ready and hold its messages. An update of
          # Parallel pods may ignore minReadySeconds, and an unready pod that it has not reached.
          lifecycle:
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - {can_stop}
          resources:
            requests: {{cpu: "1", memory: 1Gi}}
            limits: {{memory: 4Gi}}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {{drop: [ALL]}}
          volumeMounts:
            - {{name: data, mountPath: {volume}}}
            - {{name: spare, mountPath: {spare_volume}}}
            - {{name: tmp, mountPath: /tmp}}
            # The pods share one template, so each mounts the files of all. A subPath would hide
            # the others', but never receives an update.
{mounts}
      volumes:
        - name: tmp
          emptyDir: {{}}
{volumes}\
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        # Keep store.max_storage_bytes in each relay.toml at 40 % of this, or less.
        resources:
          requests: {{storage: 20Gi}}
    # Copies of the roster and of erasure orders. Keep it when you replace the other volume.
    - metadata:
        name: spare
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {{storage: 1Gi}}
"""

_VOLUME: Final = """\
        - name: {name}
          projected:
            defaultMode: {mode}  # 0440
            sources:
              - configMap: {{name: lux{name}}}
              - secret:
                  name: lux{name}
                  items:
{items}
"""


def kubernetes_relays(count: int, port: int, namespace: str) -> list[PlannedRelay]:
    """Return relays that have the names of the StatefulSet's pods."""
    # Without the cluster's domain, which the pods' resolver appends and not every cluster shares.
    hosts = [f"relay-{number}.luxrelay.{namespace}.svc" for number in range(1, count + 1)]
    return [
        PlannedRelay(x.name, x.host, x.port, (f"{x.name}.luxrelay", f"{x.host}.cluster.local"))
        for x in plan_relays(hosts, port)
    ]


def kubernetes_deployment(plan: ClusterPlan, image: str, namespace: str) -> Deployment:
    """Return the resources, and the kustomization that makes secrets of the folder's files."""
    return Deployment(
        files={
            KUSTOMIZATION_FILE: _kustomization(plan, namespace),
            _RESOURCES_FILE: _resources(plan, image),
        },
        start=[
            f"kubectl create namespace {namespace}",
            "kubectl apply -k .",
            f"kubectl -n {namespace} rollout status statefulset/relay",
        ],
    )


def _kustomization(plan: ClusterPlan, namespace: str) -> str:
    secrets = (
        _GENERATOR.format(
            name=relay.name,
            files="\n".join(f"      - {x}" for x in secret_files(plan, relay).values()),
        )
        for relay in plan.relays
    )
    config_maps = (_CONFIG_MAP.format(name=x.name, config_file=CONFIG_FILE) for x in plan.relays)
    return _KUSTOMIZATION.format(
        namespace=namespace,
        resources_file=_RESOURCES_FILE,
        config_maps="".join(config_maps),
        secrets="".join(secrets),
        app_token=APP_TOKEN_FILE,
        authority=AUTHORITY_FILE,
    )


def _resources(plan: ClusterPlan, image: str) -> str:
    first = plan.relays[0]
    items = "\n".join(
        f"                    - {{key: {PurePosixPath(path).name}, path: {path}}}"
        for path in secret_files(plan, first)
    )
    mounts = (
        f"            - {{name: {x.name}, mountPath: {CONFIG_DIR}/{x.name}, readOnly: true}}"
        for x in plan.relays
    )
    return _RESOURCES.format(
        kustomization=KUSTOMIZATION_FILE,
        image=image,
        replicas=len(plan.relays),
        user=USER,
        volume=VOLUME,
        spare_volume=SPARE_VOLUME,
        config_dir=CONFIG_DIR,
        config_file=CONFIG_FILE,
        gossip_port=first.gossip_port,
        sync_port=first.sync_port,
        http_port=first.http_port,
        gateway_port=first.port,
        grpc_port=min(first.port + _GRPC, 65_535),
        grace_s=_CAN_STOP_S + STOP_S,
        can_stop=can_stop_command(plan, f"{CONFIG_DIR}/$POD_NAME/{CONFIG_FILE}", _CAN_STOP_S),
        mounts="\n".join(mounts),
        # In decimal, because YAML 1.1 and 1.2 disagree on a leading zero.
        volumes="".join(_VOLUME.format(name=x.name, mode=0o440, items=items) for x in plan.relays),
    )
