"""The parts of `luxrelay.node.net.blobs.exchange`: the wire formats, the server and its notifications."""
