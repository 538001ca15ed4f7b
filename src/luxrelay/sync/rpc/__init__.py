"""RelaySync over gRPC: the calls of the server, the client and the driver of catch-up."""

import os

# gRPC's core writes lines of its own to standard error, past every log; it reads this at its start.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")
