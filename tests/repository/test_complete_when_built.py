"""An object gets its collaborators as arguments; those that only listen use `Observers`."""

import ast
import re
from pathlib import Path

SOURCE = Path(__file__).resolve().parents[2] / "src" / "luxrelay"
PACKAGES = ("node", "sync")
CONNECTIONS = SOURCE / "node" / "api"
"""Its callbacks change with the phase of a connection."""
EXCEPTIONS = {
    "RelayHost.here",  # released
    # These change with the phase of one connection or call.
    "RelayTcpStream.before_read",
    "RelayTcpStream.on_first",
    "ServedCall.renew",
}
CANDIDATE = re.compile(r"self\.[a-z]\w*: .*Callable")
"""Spares the parsing of most files."""


def nodes_of(paths):
    return ((path, node) for path in paths for node in ast.walk(ast.parse(path.read_text())))


def test_no_class_of_a_relay_has_a_callback_for_others_to_set():
    paths = (path for package in PACKAGES for path in (SOURCE / package).rglob("*.py"))
    paths = (path for path in paths if not path.is_relative_to(CONNECTIONS))
    found = {
        f"{owner.name}.{each.target.attr}"
        for _, owner in nodes_of(path for path in paths if CANDIDATE.search(path.read_text()))
        if isinstance(owner, ast.ClassDef)
        for each in ast.walk(owner)
        if isinstance(each, ast.AnnAssign)
        and isinstance(each.target, ast.Attribute)
        and not each.target.attr.startswith("_")
        and "Callable" in ast.unparse(each.annotation)
    }
    assert found == EXCEPTIONS


def test_the_assembly_of_a_relay_assigns_no_attribute():
    paths = [
        *SOURCE.glob("node/**/*assembly.py"),
        SOURCE / "node/gateway.py",
        *SOURCE.glob("node/parts/*.py"),
    ]
    assigned = [
        f"{path.relative_to(SOURCE)}: {ast.unparse(node)}"
        for path, node in nodes_of(paths)
        if isinstance(node, ast.Attribute)
        and isinstance(node.ctx, ast.Store)
        and ast.unparse(node.value) != "self"
    ]
    assert paths
    assert not assigned
