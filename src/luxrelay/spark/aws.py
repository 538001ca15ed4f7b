"""Resolves the S3 endpoint, region and keys once, for Spark, delta-rs and obstore.

Left alone, each of the three reads other variables and files, so one archive could be written to
two servers or under two identities.

Source: AWS SDKs and Tools Reference Guide, "Service-specific endpoints".
"""

import configparser
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from luxrelay.errors import ArchiveArgumentError

_ENDPOINTS: Final = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
"""The first that is set counts, as in AWS's own tools."""
_IGNORE: Final = "ignore_configured_endpoint_urls"
_CONFIG: Final = ("AWS_CONFIG_FILE", "config")
_CREDENTIALS: Final = ("AWS_SHARED_CREDENTIALS_FILE", "credentials")
_KEYS: Final = ("aws_access_key_id", "aws_secret_access_key", "aws_session_token")
"""Their names in a profile and for delta-rs; in upper case, in the environment."""
_SDK_ONLY: Final = frozenset({"role_arn", "credential_process", "sso_session", "sso_start_url"})
"""Settings of a profile that obstore cannot follow."""


def endpoint(environ: Mapping[str, str]) -> str | None:
    """Return the URL of the server; None for AWS itself.

    In AWS's order: the variable for S3, the one for all services, the profile's section of
    services, the profile itself.

    Raises:
        ArchiveArgumentError: it is no plain URL, or the clients could not agree on it.

    """
    profile, variable = _profile(environ), next(filter(environ.get, _ENDPOINTS), None)
    if (environ.get(f"AWS_{_IGNORE.upper()}") or _word(profile.get(_IGNORE))).lower() == "true":
        if variable:  # delta-rs and obstore would use it all the same
            what = f"an S3 endpoint is set, and {_IGNORE} too"
            raise ArchiveArgumentError(what, where=variable, hint="remove one of the two")
        return None
    url = environ[variable] if variable else _endpoint_of(profile, environ)
    if url and not re.fullmatch(r"https?://[^@?#\s]+", url):
        raise ArchiveArgumentError(  # without the value, which may hold a password
            "the S3 endpoint must be an http:// or https:// URL without user, password or query",
            where=variable or "endpoint_url of the AWS profile",
        )
    return url or None


def region(environ: Mapping[str, str]) -> str | None:
    """Return the region: the environment's, else the profile's. None lets a client ask AWS."""
    named = environ.get("AWS_REGION") or environ.get("AWS_DEFAULT_REGION")
    named = named or _word(_profile(environ).get("region"))
    return named or ("us-east-1" if endpoint(environ) else None)


def in_clear(environ: Mapping[str, str]) -> bool:
    """Return whether the server is reached without TLS."""
    return (endpoint(environ) or "").startswith("http://")


def client_settings(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the options of delta-rs and obstore; without keys they use the machine's role.

    Raises:
        ArchiveArgumentError: the three clients could not agree.

    """
    settings = {"aws_endpoint": endpoint(environ), "aws_region": region(environ), **_keys(environ)}
    return {name: value for name, value in settings.items() if value}


def profile_keys(environ: Mapping[str, str]) -> list[str]:
    """Return the keys that the clients use, for hiding them; none if they cannot be found."""
    with suppress(ArchiveArgumentError):
        return [*_keys(environ).values()]
    return []


def _keys(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the keys that Spark's SDK finds: the environment's, else those of a profile."""
    keys = {name: environ[name.upper()] for name in _KEYS if environ.get(name.upper())}
    if keys.keys() >= {*_KEYS[:2]}:
        return keys
    if environ.get("AWS_WEB_IDENTITY_TOKEN_FILE"):  # comes before a profile
        return {}
    name, profile = _profile_name(environ), _profile(environ)
    if _SDK_ONLY & profile.keys() or (not profile and name != "default"):
        raise ArchiveArgumentError(
            f"the AWS profile {name!r:.80} has no keys of its own",
            where="AWS_PROFILE",
            hint="put its keys into the environment: aws configure export-credentials --format env",
        )
    return {key: profile[key] for key in _KEYS if key in profile}


def _profile_name(environ: Mapping[str, str]) -> str:
    return environ.get("AWS_PROFILE") or "default"


def _profile(environ: Mapping[str, str]) -> dict[str, str]:
    name, config = _profile_name(environ), _sections(environ, *_CONFIG)
    profile = config.get(f"profile {name}") or (config.get(name, {}) if name == "default" else {})
    return profile | _sections(environ, *_CREDENTIALS).get(name, {})


def _endpoint_of(profile: Mapping[str, str], environ: Mapping[str, str]) -> str:
    nested = ""
    if name := _word(profile.get("services")):
        services = _sections(environ, *_CONFIG).get(f"services {name}")
        if services is None:  # going on would send the archive to AWS instead
            what = f"the AWS profile names the services {name!r:.80}, which its file lacks"
            raise ArchiveArgumentError(what, where="AWS_PROFILE")
        nested = services.get("s3", "")
    found = re.search(r"^endpoint_url *=(.*)", nested, re.MULTILINE)
    return _word(found[1] if found else None) or _word(profile.get("endpoint_url"))


def _word(value: str | None) -> str:
    """Return a value without the comment that may follow it."""
    return re.split(r"\s[#;]", value or "")[0].strip()


def _sections(environ: Mapping[str, str], variable: str, file: str) -> dict[str, dict[str, str]]:
    home = environ.get("HOME", "/")
    given = environ.get(variable) or f"~/.aws/{file}"
    path = Path(home, given[2:]) if given.startswith("~/") else Path(given)
    parser = configparser.RawConfigParser(strict=False)
    try:
        parser.read(path, encoding="utf-8-sig")  # passes over a file that is absent
    except configparser.Error, ValueError:  # its text would quote a line of the file
        raise ArchiveArgumentError("this is not a file of AWS profiles", where=str(path)) from None
    return {" ".join(x.replace('"', "").split()): dict(parser[x]) for x in parser.sections()}
