"""Answer requests until Ctrl-C: ``python service.py``.

Ask it with ``luxrelay request /shop/1/prices apples``, or with ``client.request``.
"""

from luxrelay import Client, Request
from luxrelay.errors import RequestFailedError

PRICES = {"apples": "1.20", "pears": "1.50"}


def quote(request: Request) -> str:
    """Return the reply; the caller gets a `RequestFailedError` as it was raised."""
    if request.text not in PRICES:
        raise RequestFailedError("not for sale")
    return PRICES[request.text]


with Client() as client:
    client.serve("/shop/1/prices", quote, group="prices")
