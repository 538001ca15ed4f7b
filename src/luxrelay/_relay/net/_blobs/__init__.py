"""The parts of `luxrelay._relay.net.blobs`: the wire formats, the server and its notifications."""
