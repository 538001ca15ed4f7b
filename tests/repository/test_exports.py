"""A package exports the names that the user pages show, and no others."""

import importlib
import inspect
import pkgutil
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PAGES = [
    ROOT / "README.md",
    *(page for page in (ROOT / "docs").rglob("*.md") if "development" not in page.parts),
    *(ROOT / "examples").rglob("*.py"),
]
TEXT = "\n".join(page.read_text() for page in PAGES)
PUBLIC = [
    "luxrelay",
    *(f"luxrelay.{name}" for name in ("archive", "bus", "channel", "client")),
    *(f"luxrelay.{name}" for name in ("gossip", "node", "sim", "sync", "testing")),
]


@pytest.mark.parametrize("package", PUBLIC)
def test_every_exported_name_exists_and_is_shown(package):
    module = importlib.import_module(package)

    assert len(module.__all__) == len(set(module.__all__))
    assert all(getattr(module, name) is not None for name in module.__all__)
    assert not set(module.__all__) - set(re.findall(r"\w+", TEXT)) - {"__version__"}


@pytest.mark.parametrize("package", PUBLIC)
def test_every_name_that_a_page_imports_is_exported(package):
    lists = re.findall(rf"from {re.escape(package)} import (\([^)]*\)|\w+(?:, \w+)*)", TEXT)
    module = importlib.import_module(package)
    modules = {found.name for found in pkgutil.iter_modules(module.__path__)}

    assert not set(re.findall(r"\w+", " ".join(lists))) - set(module.__all__) - modules


def test_no_other_package_at_the_top_exports_anything():
    files = (ROOT / "src" / "luxrelay").glob("*/__init__.py")
    exporting = {f"luxrelay.{path.parent.name}" for path in files if "__all__" in path.read_text()}

    assert exporting == set(PUBLIC) - {"luxrelay"}


@pytest.mark.parametrize("package", PUBLIC)
def test_no_public_name_hides_a_module(package):
    """A function must not have the name of a module beside it: imports would see one of them."""
    module = importlib.import_module(package)
    modules = {found.name for found in pkgutil.iter_modules(module.__path__)}

    assert not modules & set(module.__all__)


def test_the_package_loads_nothing_by_itself() -> None:
    """`import luxrelay` costs what one small file costs; a name loads its room and no more."""
    code = (
        "import sys; before = set(sys.modules); import luxrelay; "
        "assert set(sys.modules) - before == {'luxrelay'}, set(sys.modules) - before; "
        "luxrelay.MsgHeader; assert 'luxrelay.bus' in sys.modules; "
        "assert not {'luxrelay.node', 'grpc', 'trio'} & set(sys.modules); "
        "assert 'Client' in dir(luxrelay)"
    )

    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("package", PUBLIC)
def test_the_annotations_of_public_calls_evaluate(package):
    """Mocks with ``autospec`` and frameworks that inject dependencies read them at run time."""
    module = importlib.import_module(package)
    exported = [getattr(module, name) for name in module.__all__]
    members = [
        member
        for kind in filter(inspect.isclass, exported)
        for name, member in inspect.getmembers(kind, inspect.isroutine)
        if name == "__init__" or not name.startswith("_")
    ]
    undefined = []
    for each in (*exported, *members):
        try:
            getattr(each, "__annotations__", None)
        except NameError as error:
            undefined.append(f"{each.__module__}.{each.__qualname__}: {error.name}")

    assert not undefined
