"""The files that run a cluster with Docker Compose. No I/O."""

from pathlib import PurePosixPath
from typing import Final

from luxrelay.node.deployment.containers import (
    COMPOSE_FILE,
    CONFIG_DIR,
    SPARE_VOLUME,
    STOP_S,
    USER,
    VOLUME,
    Deployment,
    can_stop_command,
    secret_files,
)
from luxrelay.node.deployment.plan import (
    CONFIG_FILE,
    LOOPBACK,
    ClusterPlan,
    PlannedRelay,
    plan_relays,
)

_UPDATE_FILE: Final = "rolling-update.sh"

_COMPOSE: Final = """\
# Written by `luxrelay cluster init`. Start the relays with `docker compose up -d --wait`.
# After a change of the image or of a relay.toml, run `sh {update_file}`:
# `up` would restart all relays at once.

x-container: &container
  image: "{image}"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-relay: &relay
  <<: *container
  restart: unless-stopped
  stop_grace_period: {stop_s}s
  tmpfs: [/tmp]
  ulimits:
    nofile: 65536
  # A relay is not healthy before it has a peer, so none may depend on another.
  depends_on:
    secrets:
      condition: service_completed_successfully
  healthcheck:
    test:
      - CMD
      - python
      - -c
      - |
        import http.client
        relay = http.client.HTTPConnection("127.0.0.1", {http_port})
        relay.request("GET", "/healthz")
        raise SystemExit(relay.getresponse().status != 200)
    interval: 5s
    timeout: 5s
    # The longest refill that `up --wait` waits for.
    start_period: 1h

services:
{services}
  # Compose mounts a secret with the owner and mode that its file has on the host, and a relay can
  # read no other user's key. This copies each relay's files into a volume, for the relay's group.
  secrets:
    <<: *container
    user: "0:{user}"
    cap_add: [DAC_OVERRIDE]
    network_mode: none
    entrypoint:
      - sh
      - -ec
      - |
        cd /run/secrets
        for file in $$(find . -type f); do
          install -D -m 0440 "$$file" "/config/$$file.new"
          mv "/config/$$file.new" "/config/$$file"
        done
    volumes:
{config_volumes}
    secrets:
{granted}

volumes:
{volumes}

secrets:
{secrets}
"""

_SERVICE: Final = """\
  {name}:
    <<: *relay
    ports: ["{published}:{port}"]
    volumes:
      - {name}-data:{volume}
      - {name}-spare:{spare_volume}
      - {name}-config:{config_dir}:ro
"""

_UPDATE: Final = """\
#!/bin/sh
# Written by `luxrelay cluster init`. Restarts the relays with the current image and files, one at
# a time: each when its peers hold its messages, and the next when it has refilled.
# It ends at the first failure. If a relay does not run, correct the cause and start it with
# `docker compose up -d --wait NAME`.
set -eu
cd "$(dirname "$0")"

docker compose run --rm -T secrets
for relay in {names}; do
  docker compose exec -T "$relay" {can_stop}
  docker compose up -d --wait --no-deps --force-recreate "$relay"
done
"""


def compose_relays(count: int, port: int) -> list[PlannedRelay]:
    """Return relays that have the names of their services."""
    return plan_relays([f"relay-{number}" for number in range(1, count + 1)], port)


def compose_deployment(plan: ClusterPlan, image: str) -> Deployment:
    """Return the Compose file and the script of a rolling update.

    Raises:
        UsageError: the published ports do not fit.

    """
    names = [each.name for each in plan.relays]
    published = plan_relays([LOOPBACK] * len(names), plan.relays[0].port)
    services = (
        _SERVICE.format(
            name=relay.name,
            published=outside.address(),
            port=relay.port,
            volume=VOLUME,
            spare_volume=SPARE_VOLUME,
            config_dir=CONFIG_DIR,
        )
        for relay, outside in zip(plan.relays, published, strict=True)
    )
    sources: dict[str, str] = {}
    for relay in plan.relays:
        files = {CONFIG_FILE: f"{relay.name}/{CONFIG_FILE}", **secret_files(plan, relay)}
        sources |= {f"{relay.name}/{path}": source for path, source in files.items()}
    compose = _COMPOSE.format(
        image=image,
        user=USER,
        stop_s=STOP_S,
        update_file=_UPDATE_FILE,
        http_port=plan.relays[0].http_port,
        services="\n".join(services),
        config_volumes="\n".join(f"      - {x}-config:/config/{x}" for x in names),
        granted="\n".join(
            f"      - {{source: {_secret_name(source)}, target: /run/secrets/{path}}}"
            for path, source in sources.items()
        ),
        volumes="\n".join(f"  {x}-data:\n  {x}-spare:\n  {x}-config:" for x in names),
        secrets="\n".join(
            f"  {_secret_name(x)}: {{file: ./{x}}}" for x in dict.fromkeys(sources.values())
        ),
    )
    can_stop = can_stop_command(plan, f"{CONFIG_DIR}/{CONFIG_FILE}", 600)
    update = _UPDATE.format(names=" ".join(names), can_stop=can_stop)
    return Deployment(
        files={COMPOSE_FILE: compose, _UPDATE_FILE: update},
        start=["docker compose up -d --wait"],
        published=[plan.url(each) for each in published],
    )


def _secret_name(source: str) -> str:
    path = PurePosixPath(source)
    return f"{path.parts[0]}-{path.name}"
