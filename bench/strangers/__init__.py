"""What an address without a token costs a relay."""

import luxrelay.node.net  # noqa: F401  libp2p loads only after this
