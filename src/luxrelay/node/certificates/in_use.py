"""`Certificates`: the TLS credentials that a relay uses, kept in step with their files.

Listeners and connections to peers ask for the current credentials at each new connection, so a
renewal interrupts nothing. Files are copied one by one and not always atomically. They replace the
credentials in use only when two looks have found them unchanged, they load, and they would break
no handshake that succeeds now. Until then the old ones stay, and a warning says why.
"""

import logging
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, cast

import trio

from luxrelay.base.metrics import gauge
from luxrelay.base.parsing.textfile import read_utf8
from luxrelay.errors import LuxRelayError
from luxrelay.node.api.tls import GatewayTls, gateway_tls_of
from luxrelay.node.certificates.validity import CertificateContents, ValidityPeriod, unfitness
from luxrelay.node.config.node import NodeConfig
from luxrelay.node.core.rounds import abandoned_on_cancel
from luxrelay.node.health.problems import Problem
from luxrelay.node.logs import log
from luxrelay.node.parts.certificates import client_tls_of, server_tls_of
from luxrelay.sync.rpc.tls import PEM_BYTES_MAX, ClientTls, ServerTls

LOOK_S: Final = 1.0
_RETRY_LOOKS: Final = 10
"""Refused files are tried again after this many checks: they may have become valid."""
_GATEWAY: Final = "gateway.tls_certificate"
_SYNC: Final = "sync.tls_certificate"
_END: Final = re.compile(rb"-----END [^-\n]+-----")
_RENEW: Final = "run `luxrelay cluster renew`, or replace the file; no restart is needed"


@dataclass(frozen=True, slots=True, kw_only=True)
class CertificateStats:
    """The certificates in use, which may differ from those on disk."""

    # Prometheus's custom is a timestamp in seconds, but alerts depend on this released name.
    days_left: dict[str, float] = gauge(
        "luxrelay_certificate_days_left",
        "Days until the first certificate that was loaded from the file of a setting expires; "
        "negative afterwards.",
        labels=("setting",),
    )
    share_left: dict[str, float] = gauge(
        "luxrelay_certificate_lifetime_left_ratio",
        "The least share of its lifetime that is left of such a certificate.",
        labels=("setting",),
    )
    valid: dict[str, bool] = gauge(
        "luxrelay_certificate_valid",
        "0 while such a certificate has expired or is not valid yet.",
        labels=("setting",),
    )
    refused: int = gauge(
        "luxrelay_certificate_files_refused",
        "1 while TLS files have changed on disk and the relay keeps using the earlier ones.",
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class _LoadedCredentials:
    """The credentials of one `_CertificateFiles`, and what they were made from."""

    pems: Mapping[str, bytes]
    contents: CertificateContents
    sync: ServerTls | None
    peers: ClientTls | None
    gateway: GatewayTls | None
    unfitness: str
    """Why clients or peers would refuse the certificate; empty if they would not."""


class _CertificateFiles:
    """Files that must fit each other, by setting: a certificate, its key, and authorities."""

    def __init__(self, config: NodeConfig, paths: Mapping[str, Path]) -> None:
        self._config = config
        self.paths = paths
        self.serves_clients = _GATEWAY in paths or not config.gateway.listen
        self.refusal = ""
        self._seen = self._read()
        self._looks = 0
        self.loaded = self._load(self._seen)

    def look(self, now_ms: int) -> None:
        """Use the files if they have changed and are fit for it; blocks."""
        before, self._seen = self._seen, self._read()
        self._looks = self._looks + 1 if self._seen == before else 0
        if self._seen == self.loaded.pems:
            self.refusal = ""
        elif self._looks % _RETRY_LOOKS == 1:
            self.refusal = self._renew(self._seen, now_ms)

    def _renew(self, pems: Mapping[str, bytes], now_ms: int) -> str:
        for setting, pem in pems.items():
            # Parsers pass over an unfinished block at the end.
            if not 0 < pem.count(b"-----BEGIN ") == len(_END.findall(pem)):
                return f"{setting} is unreadable, incomplete or not PEM"
        try:
            new = self._load(pems)
        except LuxRelayError as error:
            return error.what
        dialled = _dialled_host(self._config) if _SYNC in pems else ""
        if objection := self.loaded.contents.objection_to(new.contents, now_ms, dialled):
            return objection
        if new.unfitness and not self.loaded.unfitness:
            return new.unfitness
        if self._read() == pems:  # else the credentials may be of other files than were judged
            changed = [name for name, pem in pems.items() if pem != self.loaded.pems[name]]
            self.loaded = new
            log(logging.INFO, "changed TLS files are in use", settings=changed)
        return ""

    def _read(self) -> dict[str, bytes]:
        # Contents and not times, which `cp -p` and the links of a mounted secret keep.
        read = {path: _pem(path) for path in {*self.paths.values()}}
        return {setting: read[path] for setting, path in self.paths.items()}

    def _load(self, pems: Mapping[str, bytes]) -> _LoadedCredentials:
        limits = self._config.sync_limits
        setting = _SYNC if _SYNC in pems else _GATEWAY
        # Peers are taken to demand a certificate if this relay does.
        dials = bool(self._config.sync_peers and limits.tls_client_ca and limits.tls_peer_ca)
        of_sync = setting == _SYNC
        unfit = unfitness(pems.get(setting, b""), as_client=of_sync and dials, for_grpc=of_sync)
        return _LoadedCredentials(
            pems=pems,
            unfitness=unfit and f"the certificate in {setting} {unfit}",
            sync=server_tls_of(limits) if of_sync else None,
            peers=client_tls_of(limits) if "sync.tls_peer_ca" in pems else None,
            gateway=gateway_tls_of(self._config.gateway) if _GATEWAY in pems else None,
            contents=CertificateContents.of(
                {name: pem for name, pem in pems.items() if name.endswith("_certificate")},
                {name: pem for name, pem in pems.items() if name.endswith("_ca")},
            ),
        )


class Certificates:
    """The TLS credentials of one relay; any thread may ask for them.

    `sync`, `peers` and `gateway` return the current ones, and are None where TLS is off.

    Raises:
        LuxRelayError: a file cannot be used; names it.

    """

    def __init__(self, config: NodeConfig, clock_ms: Callable[[], int]) -> None:
        self._clock_ms = clock_ms
        self._sets = [_CertificateFiles(config, paths) for paths in _sets_of(config)]
        self.sync = self._current(lambda loaded: loaded.sync)
        self.peers = self._current(lambda loaded: loaded.peers)
        self.gateway = self._current(lambda loaded: loaded.gateway)

    def _current[T](self, part: Callable[[_LoadedCredentials], T | None]) -> Callable[[], T] | None:
        files = next((each for each in self._sets if part(each.loaded) is not None), None)
        return None if files is None else lambda: cast("T", part(files.loaded))

    async def keep(self) -> None:
        """Follow the files until cancelled."""
        while self._sets:
            await trio.sleep(LOOK_S)
            await abandoned_on_cancel(self.look)

    def look(self) -> None:
        """Read the files once; blocks."""
        for files in self._sets:
            files.look(self._clock_ms())

    def problems(self) -> list[Problem]:
        """Return the certificates that are not valid or expire soon, and the refused files."""
        now_ms = self._clock_ms()
        return [problem for files in self._sets for problem in _problems(files, now_ms)]

    def stats(self) -> CertificateStats:
        """Return the metrics."""
        now_ms = self._clock_ms()
        counted = [x for files in self._sets for x in files.loaded.contents.counted(now_ms).items()]
        return CertificateStats(
            days_left={name: min(x.days_left(now_ms) for x in each) for name, each in counted},
            share_left={name: min(x.share_left(now_ms) for x in each) for name, each in counted},
            valid={name: all(x.holds(now_ms) for x in each) for name, each in counted},
            refused=any(files.refusal for files in self._sets),
        )


def _problems(files: _CertificateFiles, now_ms: int) -> Iterator[Problem]:
    settings: dict[ValidityPeriod, list[str]] = {}
    for setting, counted in files.loaded.contents.counted(now_ms).items():
        for each in counted:
            settings.setdefault(each, []).append(setting)
    for each, names in settings.items():
        if warning := each.warning(now_ms):
            kind = "authority's certificate" if each.is_authority else "certificate"
            yield Problem(
                "certificate",
                f"the {kind} {each.subject} in {' and '.join(names)} {warning}",
                "check this machine's clock" if now_ms < each.begins_ms else _RENEW,
                # Relays' certificates expire together. If that stops only catching up, failing
                # would take all of them out of a load balancer whose clients they can still serve.
                failing=files.serves_clients and each.is_needed and not each.holds(now_ms),
            )
    if unfit := files.loaded.unfitness:
        yield Problem("certificate", unfit, _RENEW, failing=files.serves_clients)
    if refusal := files.refusal:
        yield Problem(
            "certificate-files",
            f"changed TLS files are not used, and the earlier ones still are: {refusal}",
            "correct the files; a restart would use them as they are",
            failing=False,
        )


def _sets_of(config: NodeConfig) -> list[dict[str, Path]]:
    """Return the files by setting, in sets that are renewed independently of each other."""
    limits, gateway = config.sync_limits, config.gateway
    keys = ("tls_certificate", "tls_key", "tls_client_ca", "tls_peer_ca")
    sync = {f"sync.{key}": path for key in keys if (path := getattr(limits, key))}
    served = {}
    if gateway.listen and gateway.tls_certificate:
        served = {_GATEWAY: Path(gateway.tls_certificate), "gateway.tls_key": Path(gateway.tls_key)}
    if served and served[_GATEWAY] == limits.tls_certificate:
        return [served | sync]
    return [each for each in (served, sync) if each]


def _dialled_host(config: NodeConfig) -> str:
    """Return the host by which peers reach the relay, as `luxrelay cluster` has them dial it."""
    addresses = config.peering.announce or config.gossip_listen
    return addresses[0].split("/")[2].lower() if addresses and config.sync_peers else ""


def _pem(path: Path) -> bytes:
    try:
        return read_utf8(path, PEM_BYTES_MAX)
    except OSError:
        return b""
