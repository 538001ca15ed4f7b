"""The CPU time of a record in an encrypted topic, beside records that do not compress.

Both go through `Client` to the three relays of ``cluster init``, with no option but the owner and
the reader's key. Both have the same random payloads, so neither gains from compression. A row has
the CPU time of the client and the relays together, as in `records`. The topics take turns in each
round.

Prints one JSON line a result; its ratio is the encrypted topic's time over the plain one's, and
``client_ratio`` is that of the client alone.
Usage: ``python -m bench.client.encrypted [SHAPE ...] [--rounds 3] [--scale 1]``
"""

import json
import math
import os
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path
from typing import Any

from bench.client.records import Shape, result, run
from bench.support.last_release import RELEASE, ROOT
from bench.support.systems import Figure, Ours, our_servers, parse_options
from bench.support.trees import Tree
from luxrelay.bus import SigningKey, sender_address
from luxrelay.keyfile import create_key_file

SHAPES = {
    "130B": Shape(200_000, size_bytes=130, is_random=True),
    "key-and-id": Shape(200_000, "key-and-id", size_bytes=130, is_random=True),
    "attributes": Shape(100_000, "attributes", size_bytes=130, is_random=True),
    "1kB": Shape(50_000, size_bytes=1000, is_random=True),
    "10kB": Shape(5000, size_bytes=10_000, is_random=True),
}
AIM = 2.0


def encrypt(relays: Ours, folder: Path, topic: str) -> dict[str, Any]:
    """Give a new topic a reader; return what its sender and that reader have to be told."""
    owner, reader = SigningKey.generate(), SigningKey.generate()
    files = Path(tempfile.mkdtemp(dir=folder))
    create_key_file(files / "owner.pem", owner)
    create_key_file(files / "reader.pem", reader)
    command = [sys.executable, "-m", "luxrelay", "readers", "add", topic, reader.public_field.hex()]
    command += [f"--key={files / 'owner.pem'}", f"--operator-key={folder / 'operator.key'}"]
    command += [f"--gateway={','.join(relays.addresses)}", "--wait-s=120"]
    variables = os.environ | {"LUXRELAY_TOKEN": relays.token}
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, env=variables)
    owners = {topic: sender_address(owner.public_field).hex()}
    return {"owners": owners, "reader_file": str(files / "reader.pem")}


def main() -> None:
    """Measure and print."""
    options = parse_options("the CPU time of an encrypted record, beside a plain one", SHAPES)
    rounds: dict[str, list[tuple[Figure, Figure]]] = defaultdict(list)
    with (
        tempfile.TemporaryDirectory() as home,
        our_servers(folder := Path(home), replicated=True, pattern="/records/**") as relays,
    ):
        tree = Tree(ROOT / "src", relays, folder)
        for number in range(options.rounds):
            order = -1 if number % 2 else 1
            for name in options.shapes:
                shape, topic = SHAPES[name], f"/records/{name}/{number}"
                job = shape._asdict() | {"records": math.ceil(options.scale * shape.records)}
                access = encrypt(relays, folder, f"{topic}/encrypted/0")
                jobs = job | access | {"topic": f"{topic}/encrypted"}, job | {"topic": topic}
                for role in ("send", "read"):
                    found = [run(tree, each | {"role": role}, 1) for each in jobs[::order]]
                    encrypted, plain = found[::order]
                    rounds[f"{name}, {role}"].append((encrypted, plain))
    for name, pairs in rounds.items():
        row = result(name, pairs)
        row |= {"part": "encrypted", "against": row["against"].replace(RELEASE, "plain")}
        print(json.dumps(row | {"aim": AIM}), flush=True)


if __name__ == "__main__":
    main()
