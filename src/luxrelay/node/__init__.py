"""One process from the parts: configuration, stages, metrics, lifecycle."""

from luxrelay.keyfile import create_key_file, read_key_file
from luxrelay.node.config import NodeConfig, load_config, parse_config

__all__ = ["NodeConfig", "create_key_file", "load_config", "parse_config", "read_key_file"]
