"""A table that forgets its oldest entry is an `OrderedDict`.

A plain dict finds its first entry by walking over every place that it has deleted, so forgetting
from the front costs the size of the table for each entry. No count of calls shows that.

Whatever stands in ``next(iter(...))`` is suspect until its module declares it an `OrderedDict`.
Searches and slices from the front are mostly of lists, so there the suspect is what the module
declares a dict or deletes keys from.
"""

import ast
from collections import OrderedDict, defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from luxrelay.client._core.subscriptions.place import Place

SRC = Path(__file__).resolve().parents[2] / "src" / "luxrelay"
EXCUSED = {
    "archive/rows/rules.py: self.parents": "a tuple",
    "archive/source/_relays/listing.py: self._options.parents": "a tuple",
    "archive/source/_tasks/reading.py: answers": "nothing is deleted from it",
    "cli/_erase_preview.py: self.single": "nothing is deleted from it",
    "node/_parts/packs.py: ingest.validator.policies(topic)": "small: the policies in force",
    "cli/_policy_close.py: clients": "nothing is deleted from it",
    "cli/_policy_close.py: policies": "nothing is deleted from it",
    "cli/_policy_replace.py: relays": "nothing is deleted from it",
    "_relay/core/commit/shared_lanes.py: self.waiters": "small: _WAITERS_MAX",
    "channel/clock.py: origins": "small: clock_witnesses_max",
    "channel/partial.py: parity": "small: the parity of one set",
    "client/_core/client.py: self._peer_ids": "small: one entry for each listed relay",
    "client/_core/subscriptions/place.py: self.positions": "an OrderedDict by default",
    "gossip/flow.py: pending.senders": "nothing is deleted from it",
    "gossip/lazy.py: want.holders": "small: peers_max",
    "gossip/mesh.py: state.topics": "the topics of one peer, once for a renewal",
    "gossip/peers.py: departed": "small: peers_max",
    "gossip/_pending.py: pending.senders": "nothing is deleted from it",
    "_relay/core/groups/access.py: self._callers": "small: _TOKENS_MAX",
    "_relay/core/commit/waiting_line.py: connections": "nothing is deleted from it",
    "store/_released.py: self._within(lane, seq, seq)": "no dict",
    "_relay/core/topics/hosted.py: kept": "a fresh copy",
    "_relay/mesh/catch_up/sink.py: reached": "nothing is deleted from it",
    "_relay/mesh/only_copies/keeper.py: copies.held": "an OrderedDict of another module",
    "_relay/mesh/only_copies/table.py: copies.lost": "an OrderedDict of another class",
    "_relay/mesh/repair/state.py: declined": "a fresh copy",
    "_relay/api/http/event_ids.py: self._entries": "small: event_id_lanes_max; copies faster",
    "_relay/api/http/event_ids.py: self._timestamps": "small: event_id_lanes_max; copies faster",
    "_relay/api/http/heartbeat.py: holders": "an OrderedDict in another",
    "_relay/api/http/unread.py: self._answers": "the same call reads all of it anyway",
    "store/reading/query.py: slices.scan(layout.HEADERS, nearest, layout.after(nearest))": (
        "rows of the database"
    ),
    "_base/limits/pending_calls.py: self._calls[address]": "an OrderedDict in another",
}
"""Module and expression, and why the walk is short."""


def _table(node: ast.expr) -> ast.expr:
    """Return the table of a view or of a generator."""
    match node:
        case ast.GeneratorExp(generators=[first, *_]):
            return _table(first.iter)
        case ast.Call(func=ast.Attribute(value=table, attr="keys" | "values" | "items")):
            return table
    return node


def _name(node: ast.AST) -> str:
    """Return the last name of a variable or an attribute; empty for anything else."""
    return str(getattr(node, "id", None) or getattr(node, "attr", ""))


def _declared(tree: ast.Module, part: ast.AST) -> dict[str, set[str]]:
    """Return the outermost types that a part of a module declares its names with, by alias too."""
    aliases = {
        _name(node.targets[0]): _name(node.value.value)
        for node in tree.body
        if isinstance(node, ast.Assign) and isinstance(node.value, ast.Subscript)
    }
    types: dict[str, set[str]] = defaultdict(set)
    for node in ast.walk(part):
        if isinstance(node, ast.AnnAssign | ast.arg) and node.annotation is not None:
            name = node.arg if isinstance(node, ast.arg) else _name(node.target)
            kind = ast.unparse(node.annotation).partition("[")[0]
            types[name].add(aliases.get(kind, kind))
    return types


def _deleted_from(tree: ast.Module) -> Iterator[str]:
    """Yield the expressions that lose entries by key."""
    for node in ast.walk(tree):
        match node:
            case ast.Subscript(value=table, ctx=ast.Del(), slice=key):
                if not isinstance(key, ast.Slice):
                    yield ast.unparse(table)
            case ast.Call(func=ast.Attribute(value=table, attr="pop"), args=[_, *_]):
                yield ast.unparse(table)


def _fronts(part: ast.AST) -> Iterator[tuple[ast.expr, bool]]:
    """Yield what is read from the front, and whether by ``next(iter(...))``."""
    for node in ast.walk(part):
        match node:
            case ast.Call(func=ast.Name("next"), args=[ast.Call(ast.Name("iter"), [first]), *_]):
                yield _table(first), True
            case ast.Call(func=called, args=[first, *_]) if _name(called) in {"next", "islice"}:
                yield _table(first), False


def plain_queues(text: str) -> set[str]:
    """Return the expressions that are read from the front and may be plain dicts."""
    tree = ast.parse(text)
    everywhere, shrinking = _declared(tree, tree), set(_deleted_from(tree))
    found = set()
    for part in tree.body:  # two classes may use one name for different things
        for table, suspect in _fronts(part):
            name, spelled = _name(table), ast.unparse(table)
            types = _declared(tree, part)[name] or everywhere[name]
            if types != {"OrderedDict"} and (suspect or "dict" in types or spelled in shrinking):
                found.add(spelled)
    return found


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("self._a: dict[int, int] = {}\ndel self._a[next(iter(self._a))]", "self._a"),
        ("class A:\n a: dict[int, int]\n def f(self): next(iter(self.a.items()))", "self.a"),
        ("def f(a: dict[int, int]): del a[next(iter(a))]", "a"),
        ("A = dict[int, int]\ndef f(a: A): a.pop(next(iter(a), None))", "a"),
        ("a: dict[int, int] = {}\nnext(each for each in b.a if each)", "b.a"),
        ("a: dict[int, int] = {}\nlist(itertools.islice(a.values(), 2))", "a"),
    ],
)
def test_the_pattern_is_found(text: str, name: str) -> None:
    """The search finds a dict under any form of name, and leaves an ordered one alone."""
    assert plain_queues(text) == {name}
    assert not plain_queues(text.replace("dict[", "OrderedDict["))


def test_what_is_not_declared_is_suspect() -> None:
    """So are another name for a table and a table in a table; a search in a list is not."""
    assert plain_queues("a = self._a\ndel a[next(iter(a))]") == {"a"}
    assert plain_queues("a: OrderedDict[int, dict[int, int]]\nnext(iter(a[0]))") == {"a[0]"}
    assert plain_queues("del a[next(each for each in a if each)]") == {"a"}
    assert not plain_queues("next(each for each in a if each)")


def test_a_place_has_ordered_positions_or_those_of_its_caller() -> None:
    """Its field is declared a dict for its callers, so the search cannot tell."""
    assert isinstance(Place().positions, OrderedDict)
    saved: dict[Any, int] = {}
    assert Place(saved).positions is saved


@pytest.mark.slow
def test_no_plain_dict_is_a_queue() -> None:
    """No module takes the oldest entry of a plain dict without a reason; no reason is left over."""
    found = {
        f"{path.relative_to(SRC).as_posix()}: {name}"
        for path in SRC.rglob("*.py")
        if "next(" in (text := path.read_text()) or "islice(" in text
        for name in plain_queues(text)
    }

    assert found == set(EXCUSED)
