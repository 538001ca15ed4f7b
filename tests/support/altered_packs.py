"""Makes packs of both formats and alters their bytes at random, so that readers can be compared.

As a program, with a seed and a number of packs, it prints a line of JSON for each: the blob, and
the records that Python finds in it.
"""

import json
import sys
from random import Random

from altered_frames import altered

from luxrelay.bus.records.fields import encode_fields
from luxrelay.bus.records.pack import encode_attributes, new_pack, pack
from luxrelay.bus.records.record import records_of


def altered_pack(rng: Random) -> bytes:
    texts = [f"{rng.choice('aé😀')}{rng.randrange(999)}" for _ in range(rng.choice([1, 3, 30]))]
    payloads = [text.encode() * rng.randrange(9) for text in texts]
    attributes = [rng.choice([{}, {"a": text}, {"a": "", "b": text}]) for text in texts]
    if rng.random() < 0.3:
        cells = (encode_attributes(each) for each in attributes)
        return altered(rng, pack([*zip(payloads, cells, strict=True)]))
    cells = [
        encode_fields(own, rng.choice([None, text]), text, rng.random() < 0.2)
        for own, text in zip(attributes, texts, strict=True)
    ]
    return altered(rng, new_pack((payloads, cells), compress=rng.random() < 0.5))


def in_python(blob: bytes) -> list[list]:
    """Return the payload as hex and the fields of each record."""
    return [[x.payload.hex(), dict(x.attributes), x.id, x.key, x.deleted] for x in records_of(blob)]


if __name__ == "__main__":
    rng = Random(int(sys.argv[1]))
    for _ in range(int(sys.argv[2])):
        blob = altered_pack(rng)
        print(json.dumps([blob.hex(), in_python(blob)]))
