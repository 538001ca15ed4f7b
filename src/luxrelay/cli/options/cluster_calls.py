"""What the commands have in common that sign something for a cluster, from any machine."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from luxrelay.client.calls import Call
from luxrelay.client.http import RelayClient
from luxrelay.errors import ClientRefusedError, UsageError

KEY_FOLDERS: Final = (Path(), Path("cluster"))
"""Where a signing key is looked for; the second is the default of `luxrelay cluster init`."""
_NOT_FOUND: Final = 404


def call_cluster[Result](
    client: RelayClient, target: str, read: Callable[[Any], Result], body: object = None
) -> Result:
    """Return what ``read`` makes of the JSON of a route below ``/v1/cluster``."""
    call = Call(
        method="POST" if body else "GET",
        target=target,
        headers={"content-type": "application/json"} if body else {},
        body=json.dumps(body).encode() if body else b"",
        read=lambda answer: read(json.loads(answer.body)),
    )
    try:
        return client.call(call)
    except ClientRefusedError as error:
        if error.status != _NOT_FOUND:
            raise
        hint = "upgrade it; or name its gateway with --gateway, and not its admin listener"
        raise UsageError("the relay does not know this command", hint=hint) from error
