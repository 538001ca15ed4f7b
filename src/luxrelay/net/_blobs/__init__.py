"""The parts of `luxrelay.net.blobs`: the wire formats, the server and its notifications."""
