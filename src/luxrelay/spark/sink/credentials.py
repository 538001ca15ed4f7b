"""Reads quotas and fees on the machine that runs a task."""

from pathlib import Path

from luxrelay.bus import FeePayer
from luxrelay.bus.prepaid import PrepaidPayer
from luxrelay.client.fee_file import read_fee, read_quotas
from luxrelay.errors import BusArgumentError, InputError
from luxrelay.spark.key_file import EVERYWHERE, read_key
from luxrelay.spark.sink.options import SinkOptions, refusal


def payer(options: SinkOptions) -> PrepaidPayer | FeePayer | None:
    """Return who pays for the rows of one task.

    Tasks share a quota through the relay's count, which each reads at its start and after a
    refusal. Fixed shares would fail a large partition while the others have messages left.

    Raises:
        ArchiveArgumentError: ``quotaFile`` or ``feeFile`` cannot be used.
        QuotaError: a quota is not the payer's.

    """
    file = options.quota_file or options.fee_file
    if file is None:
        return None
    key = read_key(options.payer_key_file or options.key_file)
    try:
        if options.quota_file:
            return PrepaidPayer(key, read_quotas(Path(file)))
        return read_fee(Path(file), key)
    except (InputError, BusArgumentError) as error:
        # Without the path: it may be the file's content.
        name = "quotaFile" if options.quota_file else "feeFile"
        hint = EVERYWHERE if isinstance(error.__cause__, OSError) else "correct it, or the payer"
        raise refusal(f"{name} cannot be used: {error.what}", hint) from None
