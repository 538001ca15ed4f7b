"""Packages import only from lower layers, and pure modules do no I/O."""

import ast
import os
import subprocess
import sys
from pathlib import Path

import grimp
import pytest

ROOT = Path(__file__).resolve().parents[2]
PURE_PACKAGES = {
    "bus": "files",
    "gossip": None,
    "channel": "runtime",
    "sync": "rpc",
    "spark.source.ledger": None,
}
"""Packages that do no I/O, each with its subpackage that does."""
IO_LIBRARIES = {
    *("anyio", "asyncio", "trio", "threading", "subprocess", "socket", "ssl", "time", "random"),
    *("logging", "grpc", "libp2p", "rocksdict", "sqlite3", "pyspark", "delta"),
}


@pytest.mark.slow
def test_imports_go_down_only() -> None:
    """Every contract of pyproject.toml is kept."""
    command = Path(sys.executable).with_name("lint-imports")
    done = subprocess.run(
        [command, "--no-cache"], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(
    "name", ["luxrelay", "luxrelay.bus", "luxrelay.archive", "luxrelay.cli.main"]
)
def test_core_imports_without_extras(name: str) -> None:
    """The core imports while Spark, Delta, pyarrow, matplotlib and KZG are not to be had."""
    script = (
        "import sys\n"
        "for missing in ('pyspark', 'delta', 'pyarrow', 'pandas', 'matplotlib', 'ckzg'):\n"
        "    sys.modules[missing] = None\n"
        f"import {name}\n"
    )
    done = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", script],
        capture_output=True,
        text=True,
        check=False,
        env={**os.environ, "PYTHONDONTWRITEBYTECODE": "1"},
    )
    assert done.returncode == 0, done.stderr


def is_pure(module):
    """Return whether a module is in a pure package, or its docstring says that it does no I/O."""
    name = f"{module.removeprefix('luxrelay.')}."
    for package, exception in PURE_PACKAGES.items():
        if name.startswith(f"{package}.") and name not in {"channel.", "sync."}:
            return not name.startswith(f"{package}.{exception}.")
    path = ROOT.joinpath("src", *module.split(".")).with_suffix(".py")
    return path.exists() and declares_purity(path)


def declares_purity(path):
    return "Does no I/O." in (ast.get_docstring(ast.parse(path.read_text())) or "")


@pytest.mark.slow
def test_a_pure_module_imports_nothing_that_does_io():
    """Neither such a library, nor one of our modules that imports one."""
    graph = grimp.build_graph(
        "luxrelay",
        include_external_packages=True,
        exclude_type_checking_imports=True,
        cache_dir=None,
    )
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    pure = set(filter(is_pure, imports))
    impure = IO_LIBRARIES | {module for module in imports if imports[module] & IO_LIBRARIES}

    assert {"luxrelay.gossip.router", "luxrelay.base.pause"} <= pure
    assert not {(module, each) for module in pure for each in imports[module] & impure}
