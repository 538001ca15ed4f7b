"""The key that each task of the sink signs with.

A lane has one writer, and a key has one lane in a topic. So tasks that run at the same time need
different keys, which they derive from the one in ``keyFile``. The derivation is repeatable: every
micro-batch of a query continues the same lanes, and their number stays bounded.
"""

from struct import pack
from typing import Final

from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from luxrelay.bus import SigningKey
from luxrelay.errors import ArchiveArgumentError

_TAG: Final = b"luxrelay.spark.sink.v1"


def task_key(key: SigningKey, writer_id: str, partition: int, attempt: int = 0) -> SigningKey:
    """Return the key with which a task of the Spark sink signs; it has the scheme of ``key``.

    Args:
        key: The key of the option ``keyFile``.
        writer_id: The option ``writerId``, or else the id of the streaming query.
        partition: The task's partition, from 0.
        attempt: 0 for the first run of a task; retries and speculative copies count up.

    Raises:
        ArchiveArgumentError: partition or attempt is negative or too large.

    """
    if not (0 <= partition < 2**63 and 0 <= attempt < 2**63):
        raise ArchiveArgumentError("partition and attempt count from 0", where="task_key")
    info = _TAG + pack(">BQQ", key.scheme, partition, attempt) + writer_id.encode()
    seed = HKDF(SHA256(), length=len(key.seed), salt=None, info=info).derive(key.seed)
    return SigningKey.from_seed(key.scheme, seed)
