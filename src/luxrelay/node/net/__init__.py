"""libp2p on trio: the host, and the driver of the gossip router."""

from luxrelay.node.net.libp2p.replaced import replace_modules

replace_modules()  # before any module of this package imports libp2p
