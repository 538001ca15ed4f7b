"""Fees of a command line: the options that name them, and who pays from them."""

import argparse

from luxrelay.bus import FeePayer, SigningKey
from luxrelay.bus.prepaid import PrepaidPayer, SignedQuota
from luxrelay.cli.options.arguments import local_path
from luxrelay.cli.options.passphrase import open_key
from luxrelay.client.fee_file import read_fee, read_quotas
from luxrelay.errors import BusArgumentError, UsageError


def add_quota(parser: argparse.ArgumentParser) -> None:
    """Add --quota and the options of `add_fee` to a command that signs messages."""
    parser.add_argument(
        "--quota",
        type=local_path,
        action="append",
        metavar="FILE",
        help="pay from the prepaid quotas in this file, in hex, one per line; repeatable",
    )
    add_fee(parser)


def add_fee(parser: argparse.ArgumentParser) -> None:
    """Add --fee, --payer and --payer-passphrase-file."""
    parser.add_argument(
        "--fee",
        type=local_path,
        metavar="FILE",
        help="pay with the on-chain payment, voucher or stake in this JSON file",
    )
    parser.add_argument(
        "--payer",
        type=local_path,
        metavar="FILE",
        help="key file of the payer (default: the sender's key)",
    )
    parser.add_argument(
        "--payer-passphrase-file",
        type=local_path,
        metavar="FILE",
        help="file whose first line is the passphrase of --payer (default: prompt on a terminal)",
    )


def chosen_payer(
    arguments: argparse.Namespace, sender: SigningKey
) -> PrepaidPayer | FeePayer | None:
    """Return who pays from --quota or --fee; None without them.

    Raises:
        UsageError: a payer without a quota, or a key that cannot pay.
        InputError: a file of quotas cannot be read.
        QuotaError: a quota is somebody else's, or forged.

    """
    if not arguments.quota:
        return chosen_fee(arguments, sender)
    if arguments.fee is not None:
        raise UsageError("a message has one fee proof", where="--fee", hint="leave out --quota")
    key = _payer_key(arguments, sender)
    return payer_of(key, [quota for path in arguments.quota for quota in read_quotas(path)])


def chosen_fee(arguments: argparse.Namespace, sender: SigningKey) -> FeePayer | None:
    """Return who pays with --fee; the errors are those of `chosen_payer`."""
    if arguments.fee is not None:
        return read_fee(arguments.fee, _payer_key(arguments, sender))
    if arguments.payer is not None:
        hint = "give --quota or --fee" if "quota" in arguments else "give --fee"
        raise UsageError("there is no fee and no quota to pay from", where="--payer", hint=hint)
    return None


def _payer_key(arguments: argparse.Namespace, sender: SigningKey) -> SigningKey:
    if arguments.payer is None:
        return sender
    return open_key(arguments.payer, arguments.payer_passphrase_file)


def payer_of(key: SigningKey, quotas: list[SignedQuota]) -> PrepaidPayer:
    """Return who pays from quotas; the errors are those of `chosen_payer`."""
    try:
        return PrepaidPayer(key, quotas)
    except BusArgumentError as error:
        raise UsageError(error.what, where="--quota") from error
