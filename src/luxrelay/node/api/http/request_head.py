"""Strict parsing of a request line and its headers."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final
from urllib.parse import parse_qsl, unquote_to_bytes, urlsplit

import h11

from luxrelay.errors import GatewayError

QUERY_FIELDS_MAX: Final = 64
"""Most parameters of one query."""
PATH_BYTES_MAX: Final = 2048
"""Far above any route's; decoding a path of stray percent signs takes 1 ms for each KiB."""
_HOST_TEXT: Final = re.compile(r"[A-Za-z0-9._~!$&'()*+,;=%:\[\]-]*", re.ASCII)
"""What `Host` may be made of (RFC 9112 §3.2)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RequestHead:
    """A request without its body."""

    method: str
    path: str
    query: Mapping[str, str]
    headers: Mapping[str, str]
    """Lower-case names; a repeated one joined with commas."""
    address: bytes
    """The key under which the client's connections are counted."""
    version: str = "1.1"
    """The HTTP version: ``1.1`` or ``1.0``."""
    authority: str | None = None
    """Name and port of a target in absolute form; None otherwise."""


def parse_head(request: h11.Request, address: bytes, bytes_max: int) -> RequestHead:
    """Return the checked head of a request that h11 has read."""
    lines = [(name.lower(), value) for name, value in request.headers.raw_items()]
    size = sum([len(name) + len(value) for name, value in lines])
    if len(request.target) + size > bytes_max:
        raise h11.RemoteProtocolError("the head is too large", error_status_hint=431)
    _check_framing(request, dict(lines))
    try:
        authority, path_text, query_text = _target(request.target.decode("ascii"))
        if len(path_text) > PATH_BYTES_MAX:
            raise GatewayError(f"the path is above {PATH_BYTES_MAX} bytes", where="request line")
        path = unquote_to_bytes(path_text).decode()
        fields = parse_qsl(
            query_text,
            keep_blank_values=True,
            strict_parsing=bool(query_text),
            errors="strict",
            max_num_fields=QUERY_FIELDS_MAX,
        )
    except (ValueError, UnicodeDecodeError) as error:
        raise GatewayError("the target is no path with a query", where="request line") from error
    query = dict(fields)
    if len(query) != len(fields):
        raise GatewayError("a parameter is given twice", where="query")
    headers: dict[str, str] = {}
    for name, value in lines:
        key, text = name.decode("ascii"), value.decode("latin-1")
        headers[key] = f"{headers[key]}, {text}" if key in headers else text
    return RequestHead(
        method=request.method.decode("ascii"),
        path=path,
        query=query,
        headers=headers,
        address=address,
        version=request.http_version.decode("ascii"),
        authority=authority,
    )


def _check_framing(request: h11.Request, names: Mapping[bytes, bytes]) -> None:
    """Refuse what two readers could take for two different requests.

    Raises:
        h11.RemoteProtocolError: a length beside chunks, or chunks of HTTP/1.0 (RFC 9112 §6.1), a
            `Host` that is none, or a version that this is none of; the connection is closed after
            the answer.

    """
    if not _HOST_TEXT.fullmatch(names.get(b"host", b"").decode("latin-1")):  # h11 takes one only
        raise h11.RemoteProtocolError("Host is none")
    if request.method == b"CONNECT":
        raise h11.RemoteProtocolError("no tunnels here", error_status_hint=501)
    if not request.http_version.startswith(b"1."):
        raise h11.RemoteProtocolError("expected HTTP/1.1", error_status_hint=505)
    if b"transfer-encoding" in names:
        if b"content-length" in names:
            raise h11.RemoteProtocolError("Content-Length beside Transfer-Encoding")
        if request.http_version == b"1.0":
            raise h11.RemoteProtocolError("Transfer-Encoding in HTTP/1.0")


def _target(target: str) -> tuple[str | None, str, str]:
    """Return authority, path and query of a target, in origin form or in absolute form.

    Raises:
        ValueError: it has another form (RFC 9112 §3.2).

    """
    if target.startswith("/"):
        path, _, query = target.partition("?")
        authority = None
    elif target == "*":
        return None, "*", ""
    else:
        split = urlsplit(target)
        if split.scheme not in {"http", "https"} or not split.netloc:
            raise ValueError("neither a path nor an address")
        authority, path, query = split.netloc, split.path or "/", split.query
    if "#" in target:
        raise ValueError("a fragment")
    return authority, path, query
