"""Find code by the name of its definition and by its syntax tree, and replace it.

An edit names no line and, as a rule, no file. It keeps working when its definition moves to another
module, is indented or wrapped differently, or gains comments.
"""

import ast
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

MODULE = "<module>"
"""The name of a whole module, for code outside every definition. It needs a file."""
_TOP_LEVEL_NAME = re.compile(r"^(?:class |def |async def )?(\w+)", re.MULTILINE)


class UnresolvedError(LookupError):
    """An edit matches no place, or several."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Edit:
    """One replacement.

    Attributes:
        at: A function, class or constant; members as ``Class.method``. Or the name of a TypeScript
            file, in which ``old`` is text that occurs once, however it is wrapped.
        old: An expression, or consecutive statements. A block of ``...`` matches any block.
        new: What replaces it. Each statement ``...`` stands for the next block so matched.
        nth: Which match, from 1, where ``old`` occurs several times in the definition.
        file: The end of the file's path, where several modules have a match.
        imports: Import statements that ``new`` needs.

    """

    at: str
    old: str
    new: str
    nth: int | None = None
    file: str = ""
    imports: str = ""


@dataclass(frozen=True, slots=True)
class Match:
    """The nodes that an edit replaces, and the blocks that its ``...`` matched."""

    path: Path
    nodes: list[ast.AST]
    blocks: list[list[ast.stmt]]


class Sources:
    """The source files under some folders, each parsed when it is first needed."""

    def __init__(self, *folders: Path) -> None:
        """Index the files by the names that start their lines: parsing all takes seconds."""
        self._texts = {
            path: path.read_text(encoding="utf-8")
            for folder in folders
            for path in sorted(folder.rglob("*.py"))
        }
        self._typescript = {path.name: path for each in folders for path in each.rglob("*.ts")}
        self._trees: dict[Path, ast.Module] = {}
        self._paths: defaultdict[str, list[Path]] = defaultdict(list)
        for path, text in self._texts.items():
            for name in {MODULE, *_TOP_LEVEL_NAME.findall(text)}:
                self._paths[name].append(path)

    def find(self, edit: Edit) -> Match:
        """Return the one place that an edit means.

        Raises:
            UnresolvedError: there is none, or there are several.

        """
        if path := self._typescript.get(edit.at):
            if (count := len(_wrapped(edit.old).findall(path.read_text(encoding="utf-8")))) != 1:
                raise UnresolvedError(f"{edit.at} has {count} matches of: {edit.old}")
            return Match(path, [], [])
        names = edit.at.split(".")
        definitions = [
            (path, node)
            for path in self._paths[names[0]]
            if not edit.file or path.match(edit.file)
            for node in _definitions(self._tree(path), [] if edit.at == MODULE else names)
        ]
        if not definitions:
            raise UnresolvedError(f"{edit.at} is not defined in {edit.file or 'any file'}")
        pattern = _parse(edit)[0]
        found = [match for path, node in definitions for match in _matches(path, node, pattern)]
        if edit.nth is not None and 1 <= edit.nth <= len(found):
            return found[edit.nth - 1]
        if edit.nth is None and len(found) == 1:
            return found[0]
        files = ", ".join(sorted({str(path) for path, _ in definitions}))
        raise UnresolvedError(f"{edit.at} ({files}) has {len(found)} matches of: {edit.old}")

    def edited(self, edits: Iterable[Edit]) -> dict[Path, str]:
        """Return the text of each file that the edits change, without its comments."""
        found = [(edit, self.find(edit)) for edit in edits]
        texts: dict[Path, str] = {}
        for edit, match in found:
            if edit.at in self._typescript:
                text = texts.get(match.path) or match.path.read_text(encoding="utf-8")
                texts[match.path] = edit.new.join(_wrapped(edit.old).split(text))
        found = [(edit, match) for edit, match in found if match.path not in texts]
        # These trees are about to change, so they leave the cache.
        trees = {path: self._trees.pop(path) for path in {match.path for _, match in found}}
        for edit, match in found:
            tree = trees[match.path]
            blocks = _Blocks(match.blocks)
            new = blocks.visit(ast.Module(body=_parse(edit)[1], type_ignores=[])).body
            _Replace(match.nodes, new).visit(tree)
            first = next((n for n, each in enumerate(tree.body) if not _is_preamble(each)), 0)
            tree.body[first:first] = ast.parse(edit.imports).body
        return texts | {path: ast.unparse(tree) + "\n" for path, tree in trees.items()}

    def _tree(self, path: Path) -> ast.Module:
        if path not in self._trees:
            self._trees[path] = ast.parse(self._texts[path], path)
        return self._trees[path]


def _wrapped(text: str) -> re.Pattern[str]:
    return re.compile(r"\s+".join(map(re.escape, text.split())))


def _parse(edit: Edit) -> tuple[list, list]:
    """Return old and new: one expression each if both are one, or else statements."""
    old, new = ast.parse(edit.old).body, ast.parse(edit.new).body
    if len(old) == len(new) == 1 and all(isinstance(each, ast.Expr) for each in old + new):
        return [old[0].value], [new[0].value]
    return old, new


def _definitions(scope: ast.AST, names: list[str]) -> Iterator[ast.AST]:
    if not names:
        yield scope
        return
    for node in getattr(scope, "body", ()):
        targets = getattr(node, "targets", [getattr(node, "target", None)])
        if names[0] in (getattr(node, "name", None), *(getattr(t, "id", None) for t in targets)):
            yield from _definitions(node, names[1:])


def _matches(path: Path, definition: ast.AST, pattern: list) -> list[Match]:
    """Return every match inside a definition, in the order of the source."""
    runs: list[list] = [[definition]]
    for node in ast.walk(definition):
        if isinstance(pattern[0], ast.expr):
            runs.append([node])
            continue
        for field in ("body", "orelse", "finalbody"):
            if isinstance(block := getattr(node, field, None), list):
                runs += [block[start : start + len(pattern)] for start in range(len(block))]
    found = [Match(path, run, []) for run in runs if type(run[0]) is type(pattern[0])]
    found = [match for match in found if _same(pattern, match.nodes, match.blocks)]
    return sorted(found, key=lambda match: (match.nodes[0].lineno, match.nodes[0].col_offset))


def _same(pattern: object, code: object, blocks: list[list[ast.stmt]]) -> bool:
    """Compare two trees, and append to ``blocks`` what each ``...`` matches."""
    if type(pattern) is not type(code):
        return False
    if isinstance(pattern, list):
        if code and len(pattern) == 1 and _is_ellipsis(pattern[0]):
            blocks.append(code)
            return True
        return len(pattern) == len(code) and all(
            _same(one, other, blocks) for one, other in zip(pattern, code, strict=True)
        )
    if isinstance(pattern, ast.AST):
        return all(
            _same(value, getattr(code, field), blocks)
            for field, value in ast.iter_fields(pattern)
            if field != "ctx"
        )
    return pattern == code


def _is_ellipsis(node: object) -> bool:
    return isinstance(node, ast.Expr) and getattr(node.value, "value", None) is ...


def _is_preamble(node: ast.stmt) -> bool:
    """Whether a statement must stay above the imports."""
    return isinstance(node, ast.Expr) or getattr(node, "module", None) == "__future__"


class _Blocks(ast.NodeTransformer):
    """Puts the matched blocks in place of ``...``."""

    def __init__(self, blocks: list[list[ast.stmt]]) -> None:
        self._blocks = iter(blocks)

    def visit(self, node: ast.AST) -> object:
        return next(self._blocks, node) if _is_ellipsis(node) else self.generic_visit(node)


class _Replace(ast.NodeTransformer):
    """Puts new nodes in place of old ones."""

    def __init__(self, old: list[ast.AST], new: list[ast.AST]) -> None:
        self._old, self._new = old, new

    def visit(self, node: ast.AST) -> object:
        if node is self._old[0]:
            return self._new[0] if isinstance(node, ast.expr) else self._new
        if node in self._old:
            return None
        self.generic_visit(node)
        if getattr(node, "body", None) == []:
            node.body = [ast.Pass()]
        return node
