"""Builds the Containerfile with buildah, on a base that needs no image registry.

The base stands in for ``python:3.14-slim``: Debian 13 from debootstrap, with the CPython that runs
this file. Chroot isolation needs root, but no cgroups. `make nightly PART=image` runs this in a
mount namespace of its own, so that an interrupted build leaves nothing mounted.
"""

import json
import os
import platform
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from .container import ROOT, Image, output_of

BASE = "localhost/luxrelay-stand-in-base"
STORAGE = ROOT / "build" / "images"
_SUITE = "trixie"
_LIBRARIES = "ca-certificates,netbase,libsqlite3-0,libffi8,libreadline8t64,libexpat1"
_AUTHORITIES = "/usr/local/share/ca-certificates"
_BUNDLE = "/etc/ssl/certs/ca-certificates.crt"
_BUILD_S = 1500


def buildah(*words: object) -> str:
    """Run buildah on a storage of this checkout's own."""
    storage = ("--root", STORAGE / "storage", "--runroot", STORAGE / "run")
    return output_of("buildah", *storage, *words, timeout_s=_BUILD_S).strip()


def build(target: str | None, name: str) -> Image:
    """Build a target, or the default one, and return it with its file system mounted."""
    _make_base()
    buildah(
        "bud", "--isolation", "chroot", "--layers", "--pull-never", "--build-arg", f"BASE={BASE}",
        *(("--target", target) if target else ()),
        "-f", ROOT / "deploy/container/Containerfile", "-t", name, ROOT,
    )  # fmt: skip
    config = json.loads(buildah("inspect", "--type", "image", name))["OCIv1"]["config"]
    return Image(
        root=Path(buildah("mount", buildah("from", "--pull-never", name))),
        environment=dict(each.split("=", 1) for each in config["Env"]),
        user=config["User"],
        entrypoint=config["Entrypoint"],
        command=config["Cmd"],
        directory=config["WorkingDir"],
    )


def remove_builds() -> None:
    """Remove all but the base, so that the next run builds every step again."""
    buildah("rm", "--all")
    for image in json.loads(buildah("images", "--json")) or ():
        if f"{BASE}:latest" not in (image["names"] or ()):
            buildah("rmi", "--force", image["id"])


def _make_base() -> None:
    if BASE in buildah("images", "--format", "{{.Name}}").split():
        return
    container = buildah("from", "scratch")
    with tempfile.TemporaryDirectory(dir=STORAGE) as folder:
        root = Path(folder, "root")
        options = "--variant=minbase", f"--include={_LIBRARIES}"
        output_of("debootstrap", *options, _SUITE, root, _mirror(), timeout_s=_BUILD_S)
        shutil.rmtree(root / "var/cache/apt/archives")
        _copy_python(root / "usr/local")
        # Packages may come through a proxy with an authority of its own.
        shutil.copytree(_AUTHORITIES, f"{root}{_AUTHORITIES}", dirs_exist_ok=True)
        output_of("chroot", root, "update-ca-certificates")
        buildah("add", "--quiet", container, root, "/")
    environment = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "PIP_CERT": _BUNDLE}
    environment |= {x: os.environ[x] for x in ("PIP_INDEX_URL",) if x in os.environ}
    environment |= {"LD_LIBRARY_PATH": "/usr/local/lib"}  # CPython was built for another prefix
    buildah("config", *(f"--env={name}={value}" for name, value in environment.items()), container)
    buildah("commit", "--quiet", "--rm", container, BASE)


def _mirror() -> str:
    """Return the Debian mirror that this machine uses."""
    suite = platform.freedesktop_os_release()["VERSION_CODENAME"]
    ask = "apt-get", "indextargets", "--format", "$(REPO_URI)"
    return output_of(*ask, "Origin: Debian", f"Codename: {suite}").split()[0]


def _copy_python(target: Path) -> None:
    if sys.base_prefix == "/usr":
        raise subprocess.SubprocessError("the base needs a CPython with a prefix of its own")
    left_out = shutil.ignore_patterns("site-packages", "test", "*.a", "*.opt-?.pyc")
    for name in ("include", "lib"):
        source = Path(sys.base_prefix, name)
        shutil.copytree(source, target / name, symlinks=True, ignore=left_out, dirs_exist_ok=True)
    shutil.copy(Path(sys.executable).resolve(), target / "bin" / "python3")
