"""Key files of a node's listeners and of its calls to peers.

Source: LP-6490; docs/how-to/secure.md.
"""

from collections.abc import Callable
from pathlib import Path

from luxrelay.errors import ConfigError, LuxRelayError
from luxrelay.node.api.tls import gateway_tls_of, naming_files
from luxrelay.node.config.node import NodeConfig
from luxrelay.node.config.sync import SyncLimits
from luxrelay.node.core.config import GatewayConfig
from luxrelay.sync import ClientTls
from luxrelay.sync.rpc.tls import ServerTls


def server_tls_of(limits: SyncLimits) -> ServerTls | None:
    """Return the sync port's certificate and client authorities; None without TLS.

    Raises:
        SyncArgumentError: a file cannot be read or is not what it should be; names it.

    """
    if limits.tls_certificate is None or limits.tls_key is None:
        return None
    with naming_files(limits.tls_certificate, limits.tls_key, limits.tls_client_ca):
        return ServerTls.from_files(limits.tls_certificate, limits.tls_key, limits.tls_client_ca)


def client_tls_of(limits: SyncLimits) -> ClientTls | None:
    """Return the authorities and certificate for dialling sync peers; None without TLS.

    Raises:
        SyncArgumentError: a file cannot be read or is not what it should be; names it.

    """
    if limits.tls_peer_ca is None:
        return None
    with naming_files(limits.tls_peer_ca, limits.tls_certificate, limits.tls_key):
        return ClientTls.from_files(
            limits.tls_peer_ca,
            limits.tls_certificate,
            limits.tls_key,
            validator_proof=limits.validator_proof,
        )


def key_file_doubts(gateway: GatewayConfig) -> list[str]:
    """Return a line for each entry of a usable JWT key file that is not used."""
    if not (gateway.listen and gateway.jwt_issuer):
        return []
    from luxrelay.node.core.access.jwt_key_file import NO_KEYS, read_keys  # noqa: PLC0415  needs PyJWT

    found = read_keys(Path(gateway.jwt_key_file), gateway.jwt_algorithm)
    skipped = [f"{gateway.jwt_key_file}: {each}, and is skipped" for each in found.skipped]
    return skipped if found.keys else [NO_KEYS]


def certificate_problems(config: NodeConfig) -> list[ConfigError]:
    """Return what keeps a listener or a call from beginning with its key files; names the keys."""
    limits, gateway = config.sync_limits, config.gateway
    begins: list[tuple[str, Callable[[], object]]] = [
        ("[sync] tls_certificate, tls_key, tls_client_ca", lambda: server_tls_of(limits)),
        ("[sync] tls_peer_ca", lambda: client_tls_of(limits)),
    ]
    if gateway.listen and gateway.tls_certificate:
        begins.append(("[gateway] tls_certificate, tls_key", lambda: gateway_tls_of(gateway)))
    if gateway.listen and gateway.jwt_issuer:
        from luxrelay.node.core.access.jwt_key_file import read_keys  # noqa: PLC0415  needs PyJWT

        path = Path(gateway.jwt_key_file)
        begins.append(("[gateway] jwt_key_file", lambda: read_keys(path, gateway.jwt_algorithm)))
    found: list[ConfigError] = []
    for keys, begin in begins:
        try:
            begin()
        except LuxRelayError as error:
            found.append(ConfigError(error.what, where=f"{error.where}, {keys}", hint=error.hint))
    return found
