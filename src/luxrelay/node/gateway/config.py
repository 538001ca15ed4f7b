"""The import path of the type of `NodeConfig.gateway` since the first release."""

from luxrelay._relay.core.config import GatewayConfig as GatewayConfig  # noqa: PLC0414
