"""Says whether what is installed is what `constraints.txt` names, and nothing else.

    python tools/check_dependencies.py [--crates]

Four questions, none of which needs the network: is every installed package pinned, and at its
version; did each come from an index, not from an address; are its files the ones that its maker
recorded (hashes of the wheel's RECORD); may we use it by its licence. Whether a pinned version has
a known weakness only an advisory service can say: `make nightly PART=audit` asks one.

``--crates`` also checks origin and licence of each crate that luxrelay-speedups is built from.
Cargo itself holds them to the versions and checksums of Cargo.lock.
"""

import argparse
import base64
import hashlib
import json
import re
import ssl
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from importlib.metadata import Distribution, PackagePath, distributions
from pathlib import Path
from typing import Any, Final
from zipfile import ZipFile

ROOT: Final = Path(__file__).resolve().parents[1]
OURS: Final = frozenset({"luxrelay", "luxrelay-speedups"})
UNPINNED: Final = frozenset({*OURS, "pip", "setuptools", "wheel"})
"""What an environment brings by itself."""
BUNDLED: Final = Path(sysconfig.get_path("stdlib"), "ensurepip", "_bundled")
"""The wheels that it brings them from."""
CERTIFICATE: Final = re.compile(
    rb"-----BEGIN CERTIFICATE-----([A-Za-z0-9+/=\s]+)-----END CERTIFICATE-----"
)
ALLOWED: Final = re.compile(
    r"MIT|Apache|BSD|PSF|Python Software Foundation|MPL|Mozilla|CC0|ISC|Public Domain|Zlib|CNRI|CMU"
    r"|ZPL-2\.1"
)
EXCEPTIONS: Final = {
    "atheris": "Apache-2.0 in its repository, its metadata says nothing; fuzzing only",
    "codespell": "GPL-2.0, a tool of development that nothing of ours loads or ships",
    "psycopg": "LGPL-3.0, which only an example and its test load",
    "psycopg-binary": "LGPL-3.0, the compiled part of psycopg",
    "zeroconf": "LGPL-2.1, a dependency of libp2p, loaded and not changed",
}
"""Packages whose licence is another one, and why they are here."""
CRATE: Final = ROOT / "packaging" / "speedups"
DEFAULT_REGISTRY: Final = re.compile(r"registry\+.*/rust-lang/crates\.io-index")
"""How Cargo names its default registry, whichever mirror serves it."""


def canonical(name: str) -> str:
    """Return a package's name as indexes compare it."""
    return re.sub(r"[-_.]+", "-", name).lower()


def pins(text: str) -> tuple[dict[str, str], list[str]]:
    """Return the pinned versions by name, and what is wrong with the file."""
    found: dict[str, str] = {}
    faults = []
    for number, line in enumerate(text.splitlines(), start=1):
        if not line.strip() or line.startswith("#"):
            continue
        match = re.fullmatch(r"([A-Za-z0-9._-]+)==([A-Za-z0-9.!+]+)", line)
        if match is None:
            faults.append(f"constraints.txt:{number}: {line!r} is no name==version")
        elif canonical(match[1]) in found:
            faults.append(f"constraints.txt:{number}: {match[1]} is pinned twice")
        else:
            found[canonical(match[1])] = match[2]
    return found, faults


def licence_of(package: Distribution) -> str:
    """Return what a package says of its licence, in one line."""
    about = package.metadata
    classifiers = [
        each.rpartition(" :: ")[2]
        for each in about.get_all("Classifier") or []
        if each.startswith("License :: ")
    ]
    words = [about.get("License-Expression") or "", *classifiers, about.get("License") or ""]
    return next((" ".join(word.split())[:100] for word in words if word.strip()), "")


def is_allowed(licence: str) -> bool:
    """Return whether we may use what is under this licence."""
    return bool(ALLOWED.search(licence)) and "GPL" not in licence


def changed_files(package: Distribution) -> Iterator[str]:
    """Yield the files that are not as the wheel recorded them."""
    for file in package.files or ():
        if file.hash is None or file.hash.mode != "sha256" or file.parts[0] in {"..", "docs"}:
            continue  # scripts that name this interpreter; pages that several put in one place
        path = Path(str(file.locate()))
        if not path.is_file():
            yield f"{file} is missing"
            continue
        content = path.read_bytes()
        rest = appended(package, file, content)
        if rest == b"":
            continue
        if rest is not None and are_system_authorities(rest, path):
            print(f"note: {file} ends with certificates from this machine's trust store")
        else:
            yield f"{file} was changed"


def appended(package: Distribution, file: PackagePath, content: bytes) -> bytes | None:
    """Return what follows a file's original bytes; None if it does not begin with them.

    The original is what the wheel recorded, or else the file in this Python's own wheel of the
    package: whoever builds a Python may patch the pip that it brings and leave its RECORD as it
    was. That pip is trusted as far as the interpreter is.
    """
    recorded = content[: file.size]
    digest = base64.urlsafe_b64encode(hashlib.sha256(recorded).digest()).rstrip(b"=").decode()
    originals = [recorded] if file.hash and digest == file.hash.value else []
    for wheel in BUNDLED.glob(f"{package.metadata['Name']}-{package.version}-*.whl"):
        with ZipFile(wheel) as files:
            originals += [files.read(str(file))] if str(file) in files.namelist() else []
    return min(
        (content[len(each) :] for each in originals if content.startswith(each)),
        key=len,
        default=None,
    )


def are_system_authorities(rest: bytes, bundle: Path) -> bool:
    """Return whether the end of a CA bundle holds only certificates that the system trusts.

    Behind a TLS proxy, the machine's administrator appends the proxy's authority to bundles such
    as certifi's. That adds no trust if the system's store has it already.
    """
    store = ssl.get_default_verify_paths().cafile
    # SSL_CERT_FILE often names certifi's bundle, which must not vouch for itself.
    if bundle.suffix != ".pem" or store is None or bundle.samefile(store):
        return False
    trusted = {b"".join(each.split()) for each in CERTIFICATE.findall(Path(store).read_bytes())}
    added = {b"".join(each.split()) for each in CERTIFICATE.findall(rest)}
    return bool(added) and added <= trusted and not CERTIFICATE.sub(b"", rest).strip()


def faults_of(package: Distribution, pinned: dict[str, str]) -> Iterator[str]:
    """Yield what is wrong with an installed package."""
    name = canonical(package.metadata["Name"])
    if name in OURS:
        return
    if name not in UNPINNED and pinned.get(name) != package.version:
        yield f"{name} {package.version}: constraints.txt says {pinned.get(name, 'nothing')}"
    if package.read_text("direct_url.json"):
        yield f"{name} {package.version}: not from an index"
    licence = licence_of(package)
    if name not in EXCEPTIONS and not is_allowed(licence):
        yield f"{name} {package.version}: licence {licence or 'unknown'}"
    for fault in list(changed_files(package))[:5]:
        yield f"{name} {package.version}: {fault}"


def locked_crates() -> list[dict[str, Any]]:
    """Return Cargo's description of each crate in Cargo.lock, for all platforms."""
    command = ["cargo", "metadata", "--quiet", "--locked", "--format-version=1"]
    done = subprocess.run(command, cwd=CRATE, stdout=subprocess.PIPE, check=True, timeout=300)
    return json.loads(done.stdout)["packages"]


def faults_of_crate(crate: dict[str, Any]) -> Iterator[str]:
    """Yield what is wrong with a crate."""
    if crate["name"] in OURS:
        return
    name = f"crate {crate['name']} {crate['version']}"
    if not DEFAULT_REGISTRY.fullmatch(crate["source"] or ""):
        yield f"{name}: not from the default registry"
    if not is_allowed(crate["license"] or ""):
        yield f"{name}: licence {crate['license'] or 'unknown'}"


def main() -> int:
    """Print each fault on a line; 0 without one."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--crates", action="store_true", help="also check the Rust crates")
    crates = locked_crates() if parser.parse_args().crates else []
    pinned, faults = pins((ROOT / "constraints.txt").read_text(encoding="utf-8"))
    found = list(distributions())
    for package in found:
        faults += faults_of(package, pinned)
    for crate in crates:
        faults += faults_of_crate(crate)
    for fault in sorted(set(faults)):
        print(fault)
    print(f"{len(found) + len(crates)} packages looked at, {len(set(faults))} faults")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
