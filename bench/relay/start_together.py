"""Three relays that start together and name each other: seconds until each takes a publish.

Prints one JSON line a result: part, name, value, unit, against, ratio, aim.
"""

import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.relay.node import PARENT, report
from bench.support.relays import Relay, configure
from luxrelay.bus import SigningKey
from luxrelay.client import LaneSigner, RelayClient
from luxrelay.node.core.access.tokens import TokenFile

AIM_S = 3.0


def first_receipt(relay: Relay) -> tuple[float, float]:
    """Start a relay; return the seconds until it listens, and until it has stored a message."""
    now_ms = time.time_ns() // 1_000_000
    token, _ = TokenFile(relay.folder / "data", 1).new("bench", ["publish"], now_ms)
    message = LaneSigner(SigningKey.generate(), PARENT).sign(b"a", now_ms)
    began = time.perf_counter()
    at, listens_s = relay.start()
    with RelayClient(at.gateway, token=token) as client:
        while not (receipt := client.publish([message])[0]).stored:
            assert receipt.retry_after_ms, receipt
            time.sleep(0.02)
    return listens_s, time.perf_counter() - began


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as place, ThreadPoolExecutor(3) as pool:
        relays, places = [Relay(Path(place, name)) for name in "abc"], []
        try:
            for number, relay in enumerate(relays, 1):
                configure(relay, f"127.76.{number}.1", None, ())
                places.append(relay.start()[0])
                relay.stop()
            for relay, own in zip(relays, places, strict=True):
                configure(relay, "", own, [each for each in places if each is not own])
            listen_s, store_s = map(max, zip(*pool.map(first_receipt, relays), strict=True))
        finally:
            for relay in relays:
                relay.stop()
    report("three_relays_listen", listen_s, "s")
    report("three_relays_store", store_s, "s", against="3 s", ratio=AIM_S / store_s, aim=1.0)
