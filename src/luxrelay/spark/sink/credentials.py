"""Reads keys, fees, token and certificates on the machine that runs a task."""

import ssl
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from luxrelay.bus import FeePayer, SigningKey
from luxrelay.bus.prepaid import PrepaidPayer
from luxrelay.client import Connection, connect
from luxrelay.client.connection import RelayContext
from luxrelay.client.fee_file import read_fee, read_quotas
from luxrelay.errors import BusArgumentError, InputError, KeyFileError
from luxrelay.keyfile import needs_passphrase, read_key_file
from luxrelay.spark.sink.options import WHERE, SinkOptions, refusal
from luxrelay.spark.tokens import token_file, variable_token

_EVERYWHERE: Final = "the file must be at this path on every executor"


def read_key(file: str) -> SigningKey:
    """Return the key of a file; a missing file is not created, or each executor had its own.

    Raises:
        KeyFileError: the file is missing, open to others, encrypted or no key.

    """
    path = Path(file)
    try:
        encrypted = needs_passphrase(path)
    except KeyFileError as error:
        if isinstance(error.__cause__, OSError):
            error.hint = f"`luxrelay keys new` makes one; {_EVERYWHERE}"
        raise
    if encrypted:
        hint = "a task cannot ask for it: give the sink a key of its own, without a passphrase"
        raise KeyFileError("the key needs its passphrase", where=str(path), hint=hint)
    return read_key_file(path)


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
        hint = _EVERYWHERE if isinstance(error.__cause__, OSError) else "correct it, or the payer"
        raise refusal(f"{name} cannot be used: {error.what}", hint) from None


def connection(options: SinkOptions) -> Connection:
    """Return the connection settings of the gateway; nothing is sent yet.

    Raises:
        ArchiveArgumentError: a token or ``tlsCa`` cannot be read.
        ClientArgumentError: as `connect`.

    """
    own = {}
    if any(isinstance(each, Mapping) for each in (options.token_file, options.token_variable)):
        urls = RelayContext.of(options.gateway or "").urls
        own = {url: _token(options, url) or "" for url in urls}
    return connect(
        own or options.gateway,
        None if own else _token(options),
        context=options.context,
        tls=_tls(options.tls_ca) if options.tls_ca else None,
        token_in_clear=options.token_in_clear,
    )


def _token(options: SinkOptions, url: str = "") -> str | Callable[[], str] | None:
    variable, path = (
        each.get(url) if isinstance(each, Mapping) else each
        for each in (options.token_variable, options.token_file)
    )
    if variable:
        return variable_token(variable, WHERE)
    if not path:
        return None
    file = token_file(Path(path), WHERE)
    file.read()  # a wrong path fails now; the client would take a callback's error for an outage
    return file.read


def _tls(path: str) -> ssl.SSLContext:
    try:
        return ssl.create_default_context(cafile=path)
    except OSError as error:
        raise refusal(f"tlsCa cannot be read: {error.strerror}", _EVERYWHERE) from None
