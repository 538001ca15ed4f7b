"""The client works without the relay's libraries, and so do the extras for Spark.

The base is laid out here beside links to its requirements and nothing else.
tools/first_hour.py does the same with the real wheel, which needs a package index.
"""

import os
import subprocess
import sys
import tomllib
from importlib.metadata import distribution
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from luxrelay.cli.installed import requirement_of

ROOT = Path(__file__).resolve().parents[2]
BASE = tomllib.loads((ROOT / "pyproject.toml").read_text())
NEED_MORE = {
    "cluster", "completion", "consortium", "demo", "dev", "head", "node", "query", "sim",
    "store", "sync", "token", "vectors",
}  # fmt: skip
"""Commands that the base alone does not have."""
IMPORT_ALL = """
import importlib, pkgutil, pydoc, luxrelay
optional = "bus.rules.structure_batch", "bus.proofs.merkle", "client.arrow."
for part in ("bus", "channel", "client"):
    package = importlib.import_module(f"luxrelay.{part}")
    for found in pkgutil.walk_packages(package.__path__, f"luxrelay.{part}."):
        if not found.name.removeprefix("luxrelay.").startswith(optional):
            importlib.import_module(found.name)
pydoc.render_doc(luxrelay)
"""
IMPORT_ARCHIVE = """
import importlib, pkgutil, luxrelay.archive, luxrelay.cli.archive.command
for found in pkgutil.walk_packages(luxrelay.archive.__path__, "luxrelay.archive."):
    try:
        importlib.import_module(found.name)
    except ImportError:
        print(found.name.removeprefix("luxrelay.archive."))
"""


def required(requirements: list[str]) -> set[str]:
    """Return the distributions that requirements bring on a system other than Linux."""
    found = set()
    for each in map(Requirement, requirements):
        if each.marker is None or each.marker.evaluate({"sys_platform": "darwin", "extra": ""}):
            found |= {each.name} | required(distribution(each.name).requires or [])
    return found


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with what installing the base gives."""
    return laid_out(tmp_path_factory.mktemp("base"), [])


def laid_out(folder: Path, more: list[str]) -> Path:
    (folder / "luxrelay").symlink_to(ROOT / "src" / "luxrelay")
    for package in map(distribution, required(BASE["project"]["dependencies"] + more)):
        for name in {file.parts[0] for file in package.files} - {"..", "__pycache__"}:
            if not (folder / name).exists():
                (folder / name).symlink_to(package.locate_file(name))
    return folder


def python(base: Path, *words: str) -> subprocess.CompletedProcess[str]:
    """Run Python with the standard library and that folder."""
    return subprocess.run(
        [sys.executable, "-S", *words],
        cwd=base,
        env=os.environ | {"PYTHONPATH": "", "COLUMNS": "200"},
        capture_output=True,
        text=True,
        check=False,
    )


def test_the_base_has_few_dependencies() -> None:
    assert len({"luxrelay"} | required(BASE["project"]["dependencies"])) < 12


def test_the_format_the_client_and_channels_import_without_extras(base: Path) -> None:
    done = python(base, "-c", IMPORT_ALL)

    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_only_serve_and_charts_need_more_than_the_extra_delta(tmp_path: Path) -> None:
    extras = BASE["project"]["optional-dependencies"]
    wanted = [x for x in extras["spark"] + extras["delta"] if not x.startswith("luxrelay")]
    assert not {"pyspark", "libp2p", "rocksdict"} & required(wanted)

    done = python(laid_out(tmp_path, [*wanted, "pyspark"]), "-c", IMPORT_ARCHIVE)

    assert done.stdout.split() == ["query.charts", "query.serving"], done.stderr


def test_a_star_import_works_with_the_base_alone(base: Path) -> None:
    done = python(base, "-c", "from luxrelay import *; Client, TopicMessage, PublishError, Gap")

    assert done.returncode == 0, done.stderr


def test_importing_the_client_loads_only_what_single_calls_need() -> None:
    """Its time depends on the machine; this does not."""
    code = "import sys, luxrelay.client; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True).split()

    assert not {"Crypto", "wsproto", "anyio.from_thread", "asyncio"} & set(loaded)
    assert "luxrelay.bus.rules.semantics" not in loaded


def test_what_spark_imports_at_its_start_loads_nothing_more() -> None:
    """Every job of the environment pays for it, also one that reads no relay."""
    code = (
        "import sys, pyspark.sql.datasource; before = set(sys.modules);"
        "import pyspark_luxrelay; print(*set(sys.modules) - before)"
    )

    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "pyspark_luxrelay\n"


def test_the_help_says_which_commands_need_more(base: Path) -> None:
    """All others load."""
    done = python(base, "-m", "luxrelay", "--help")

    lines = [line.split() for line in done.stdout.replace("\n      ", " ").splitlines()]
    marked = {words[0] for words in lines if words[1:2] == ["needs"]}
    assert marked == NEED_MORE, done.stderr
    # The help goes by a table; the whole parser tries to load each command.
    tried = "from luxrelay.cli.main import build_parser; build_parser().print_help()"
    assert done.stdout == python(base, "-c", tried).stdout


@pytest.mark.parametrize(
    ("line", "wanted"),
    [
        ("node run --config relay.toml", "luxrelay[node]"),
        ("keys vouch a.pem --peer x", "luxrelay[node]"),
        ("archive query --out . --sql SELECT", "luxrelay[delta]"),
        ("head --topic /a/1/b", "luxrelay[spark]"),
        ("completion bash", "luxrelay[completion]"),
    ],
)
def test_a_command_says_what_to_install(base: Path, line: str, wanted: str) -> None:
    """In one line, whether it misses a module at its start or later."""
    done = python(base, "-m", "luxrelay", *line.split())

    (told,) = done.stderr.splitlines()
    assert done.returncode == 1
    assert f"needs {wanted}, which is not installed" in told
    assert "pip install" in told


@pytest.mark.parametrize("line", ["doctor", "keys new a.pem --scheme secp256k1"])
def test_commands_do_without_the_libraries_of_a_node(base: Path, line: str) -> None:
    """A client alone is no fault for the doctor, and has every signature scheme."""
    done = python(base, "-m", "luxrelay", *line.split())

    assert done.returncode == 0, done.stdout + done.stderr


def test_a_broken_import_is_not_blamed_on_a_missing_extra() -> None:
    """With the node installed, only the libraries of extras are expected to be missing."""
    assert requirement_of(ModuleNotFoundError(name="pyarrow.parquet")) == "luxrelay[archive]"
    with pytest.raises(ModuleNotFoundError):
        requirement_of(ModuleNotFoundError(name="luxrelay.misspelt"))
