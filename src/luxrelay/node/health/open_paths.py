"""The paths to a relay's messages that a token's topic limit does not cover."""

from collections.abc import Iterator

from luxrelay.base.gate import is_loopback
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.core.access.tokens import TokenFile


def open_paths(config: NodeConfig) -> list[str]:
    """Return a line for each, or nothing while no token is limited to topics.

    Raises:
        TokenFileError: the token file cannot be read.

    """
    gateway = config.gateway
    if not gateway.listen:
        return []
    tokens = TokenFile(config.tokens_dir, gateway.tokens_max).list()
    if not (gateway.jwt_issuer or any(token.limit for token in tokens)):
        return []
    return [f"topic limits do not cover {path}" for path in _paths(config)]


def _paths(config: NodeConfig) -> Iterator[str]:
    gateway = config.gateway
    for key, listen in (("listen", gateway.listen), ("grpc_listen", gateway.grpc_listen)):
        if listen and gateway.reads_without_token(listen):
            yield (
                f"gateway.{key} ({listen}): {_who(listen)} reads every topic without a token; "
                'set gateway.anonymous = "nobody"'
            )
    if config.consortium.roster is not None:
        yield "consortium.share: every member reads and publishes those topics"
    elif config.peering.on_open_network:
        yield (
            f"gossip ({', '.join(config.gossip_listen) or 'outbound only'}): any peer reads and "
            "publishes every topic; leave the open network"
        )
    may = "reads and publishes" if config.allow_publish else "reads"
    if config.sync_limits.tls_client_ca is None:
        who, remedy = _who(config.sync_listen), "set sync.tls_client_ca, or use a firewall"
    else:
        who, remedy = "any holder of a client certificate", "give certificates to relays only"
    yield f"sync.listen ({config.sync_listen}): {who} {may} every topic; {remedy}"
    if gateway.archive:
        yield f"the archive ({gateway.archive}): its own port and tables have no tokens"
    yield (
        f"http.listen ({config.http_listen}): {_who(config.http_listen)} reads namespace ids and "
        "counters, but no messages"
    )


def _who(listen: str) -> str:
    local = is_loopback(listen.rpartition(":")[0])
    return "any program on this machine" if local else "anybody who reaches it"
