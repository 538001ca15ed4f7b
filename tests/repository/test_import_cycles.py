"""No modules import each other in a cycle, not even under TYPE_CHECKING."""

import ast
from pathlib import Path

SRC = Path(__file__).resolve().parents[2] / "src"


def _modules() -> dict[str, Path]:
    found = {}
    for path in sorted((SRC / "luxrelay").rglob("*.py")):
        if "_pb2" not in path.name:
            parts = path.relative_to(SRC).with_suffix("").parts
            found[".".join(parts[:-1] if parts[-1] == "__init__" else parts)] = path
    return found


MODULES = _modules()


def _imports(path: Path) -> set[str]:
    """Return the modules that a file imports: at its top, later, or for types only."""
    tree = ast.parse(path.read_text())
    found = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and node.module:
            for name in node.names:
                full = f"{node.module}.{name.name}"
                found.add(full if full in MODULES else node.module)
        elif isinstance(node, ast.Import):
            found |= {name.name for name in node.names}
    return {name for name in found if name in MODULES and MODULES[name] != path}


IMPORTS = {name: _imports(path) for name, path in MODULES.items()}


def test_no_circle_between_files() -> None:
    """No module imports itself over others; a package's list of names is no module."""
    files = {name for name in MODULES if MODULES[name].name != "__init__.py"}
    left = {name: IMPORTS[name] & files for name in files}
    while done := {name for name, needs in left.items() if not needs}:
        left = {name: needs - done for name, needs in left.items() if name not in done}
    circles = sorted(left)
    while circles:  # take away those that only lead into a circle
        needed = {each for name in circles for each in left[name]}
        fewer = [name for name in circles if name in needed]
        if fewer == circles:
            break
        circles = fewer
    assert not circles
