"""The sections of a relay's configuration; `luxrelay.node.config.loading` loads them."""
