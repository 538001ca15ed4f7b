"""The Python reference as Markdown, from the signatures and docstrings of the public names."""

import ast
import dataclasses
import enum
import inspect
import re
import sys
import textwrap
from annotationlib import Format, get_annotations
from collections.abc import Iterator, Mapping, Sequence
from functools import cache, cached_property
from itertools import pairwise
from types import ModuleType
from typing import Any, Final

from luxrelay import archive, bus, channel, client, errors
from luxrelay.base.settings.field import settings_of

_WIDTH: Final = 88
_SECTION: Final = re.compile(r"(?m)^(Args|Attributes|Raises|Returns|Yields):\n((?:    .*\n|\n)+)")
_CITED: Final = r"[HGPJSC]\d+|user-\d\d|\d\d-\d\d|LP-(?!64(?:11|20|21))\d+(?: §\d)?"
"""Decisions, requirement rows, and specifications other than the three that LuxRelay implements."""
_CITATIONS: Final = re.compile(rf"\s\((?:(?:{_CITED})(?:,\s)?)+\)|\n\nSource: .*")
_NAME: Final = re.compile(r"(?<!`)`([\w.]+)`(?!`)")
_CLIENT_SECTIONS: Final = {
    "The client": ["Client", "AsyncClient", "connect", "Connection"],
    "Messages and settings": [
        *("TopicMessage", "Receipt", "Request", "Reply", "HistoryPage", "TopicInfo", "DeadLetter"),
        *("Group", "Last", "PublisherConfig", "PublisherStats", "SubscriberConfig"),
    ],
    "Subscribers and responders": ["Subscriber", "AsyncSubscriber", "Responder", "AsyncResponder"],
    "Logging": ["LogHandler"],
    "Events": [
        *("Gap", "Missed", "Withheld", "Live", "Reconnected", "Blocked"),
        *("Beyond", "Displaced", "Dropped", "Waiting"),
    ],
}
_LOW_LEVEL: Final = "Classes for one topic, and single calls"


def client_page() -> str:
    """Return python.md."""
    sections = _sections(client, _CLIENT_SECTIONS, _LOW_LEVEL)
    del sections[_LOW_LEVEL]
    return _page(
        "Python API: clients",
        "Most programs need only `Client` or `AsyncClient`, which you import from `luxrelay`. "
        "Every name below is in `luxrelay.client`, and the exceptions are in `luxrelay.errors`. "
        "[The Python client](client.md) explains how they behave. "
        "[Low-level calls](python-low-level.md), [channels](python-channel.md) "
        "and [keys, headers and policies](python-bus.md) have pages of their own.",
        sections | {"Exceptions": _exceptions(of_client=True)},
    )


def low_level_page() -> str:
    """Return python-low-level.md."""
    return _page(
        "Python API: low-level calls",
        "These are the names of `luxrelay.client` and `luxrelay.errors` that a program with "
        "[`Client`](python.md) rarely needs.",
        {
            _LOW_LEVEL: _sections(client, _CLIENT_SECTIONS, _LOW_LEVEL)[_LOW_LEVEL],
            "Other exceptions": _exceptions(of_client=False),
        },
    )


def _exceptions(*, of_client: bool) -> dict[str, Any]:
    """Return the client's exceptions with their base classes, or all others."""
    kinds = {
        name: value
        for name, value in vars(errors).items()
        if inspect.isclass(value) and issubclass(value, errors.LuxRelayError)
    }
    own = [kind for kind in kinds.values() if kind.default_code.startswith("client.")]
    bases = {base for kind in own for base in kind.__mro__}
    return {name: kind for name, kind in kinds.items() if (kind in bases) == of_client}


def channel_page() -> str:
    """Return python-channel.md."""
    return _page(
        "Python API: channels",
        "These names are in `luxrelay.channel`. [Use a reliable channel]"
        "(../how-to/use-a-channel.md) has examples.",
        _sections(
            channel,
            {"Channels": ["Channel", "AsyncChannel", "create_reliable_channel", "ReliableChannel"]},
            "Settings, events and hooks",
        ),
    )


def bus_page() -> str:
    """Return python-bus.md."""
    return _page(
        "Python API: keys, headers and policies",
        "These names are in `luxrelay.bus`. They do no I/O.",
        _sections(
            bus,
            {"Keys and headers": ["SigningKey", "VerifyKey", "MsgHeader"]},
            "Policies, fees and checks",
        ),
    )


def archive_page() -> str:
    """Return python-archive.md, without the reader: most of its methods serve other modules."""
    first = {"Sessions": ["ArchiveSession"], "Reader": ["ArchiveReader"]}
    sections = _sections(archive, first, "Functions")
    del sections["Reader"]
    return _page(
        "Python API: the archive",
        "These names are in `luxrelay.archive`. [Archive messages](../how-to/archive.md) has "
        "an example, and `help(ArchiveReader)` describes the queries that need no Spark.",
        sections,
    )


def _sections(
    package: ModuleType, first: Mapping[str, Sequence[str]], rest: str
) -> dict[str, dict[str, Any]]:
    """Return a package's classes and functions by section; ``rest`` has those not named."""
    left = {name: getattr(package, name) for name in package.__all__}
    found = {title: {name: left.pop(name) for name in names} for title, names in first.items()}
    shown = {n: v for n, v in left.items() if inspect.isclass(v) or inspect.isfunction(v)}
    return found | {rest: shown}


def _page(title: str, opening: str, sections: Mapping[str, Mapping[str, Any]]) -> str:
    blocks, described = [f"# {title}", opening], dict[str, str]()
    for section, values in sections.items():
        names = (f"`{n}`" if inspect.isclass(v) else f"[`{n}()`](#{n})" for n, v in values.items())
        blocks += [f"## {section}", ", ".join(names)]
        for name, value in values.items():
            is_class = inspect.isclass(value)
            blocks += _class(name, value, described) if is_class else _function(name, value)
    anchors = {
        found[2]: (found[1].replace(" ", "-") + found[2].replace(".", "")).lower()
        for block in blocks
        if (found := re.fullmatch(r"####? ((?:class )?)([\w.]+)(?:\(\))?", block))
        if found[1] or "." in found[2]  # a bare word in a docstring is mostly an argument
    }

    def linked(found: re.Match[str]) -> str:
        return f"[{found[0]}](#{anchors[found[1]]})" if found[1] in anchors else found[0]

    return "\n\n".join(_NAME.sub(linked, block) for block in blocks if block) + "\n"


def _class(name: str, kind: type, described: dict[str, str]) -> Iterator[str]:
    """Yield a class; ``described`` has the page's method docstrings, each with its first method."""
    ours = [each for each in kind.__mro__ if each.__module__.startswith("luxrelay")]
    is_error = issubclass(kind, BaseException)
    yield f"### class {name}"
    if is_error:
        yield f"`{kind.__module__}.{name}` derives from `{kind.__bases__[0].__name__}`."
        ours = [kind]
    elif constructor := _constructor(ours):
        yield _code(name, constructor, returns=False)
    yield _prose(ast.get_docstring(_definition(kind)))
    attributes = {n: row for each in reversed(ours) for n, row in _attributes(each)}
    members = {n: v for each in reversed(ours) for n, v in vars(each).items() if n[0] != "_"}
    for member, value in members.items():
        if isinstance(value, property | cached_property):
            getter = value.fget if isinstance(value, property) else value.func
            attributes[member] = _item(f"{member}: {_returned(getter)}", value.__doc__)
    if attributes:
        yield "Attributes:\n\n" + "\n".join(attributes.values())
    for member, value in members.items():
        function = getattr(value, "__func__", value)
        if inspect.isfunction(function):
            on_class = isinstance(value, classmethod | staticmethod)
            yield f"#### {name}.{member}"
            yield _code(f"{name}.{member}" if on_class else member, function)
            text = _prose(inspect.getdoc(getattr(kind, member)))
            first = described.setdefault(text, f"{name}.{member}")
            is_repeated = first != f"{name}.{member}" and len(text) > _WIDTH
            yield f"See `{first}`." if is_repeated else text


def _constructor(classes: Sequence[type]) -> Any:
    """Return a written ``__init__``; the attributes of a dataclass stand for its generated one."""
    for kind in classes:
        if dataclasses.is_dataclass(kind) or issubclass(kind, enum.Enum):
            break
        if any(getattr(node, "name", "") == "__init__" for node in _definition(kind).body):
            return vars(kind)["__init__"]
    return None


def _function(name: str, function: Any) -> Iterator[str]:
    yield f"### {name}()"
    yield _code(name, function)
    yield _prose(inspect.getdoc(function))


def _definition(kind: type) -> ast.ClassDef:
    # Not `inspect.getsource`, which parses the module again for each class.
    return next(node for node in _classes_of(kind.__module__) if node.name == kind.__name__)


@cache
def _classes_of(module: str) -> list[ast.ClassDef]:
    tree = ast.parse(inspect.getsource(sys.modules[module]))
    return [node for node in ast.walk(tree) if isinstance(node, ast.ClassDef)]


def _attributes(kind: type) -> Iterator[tuple[str, str]]:
    """Yield a list item for each field, and for each documented attribute of an instance."""
    body = _definition(kind).body
    fields = {e.name: e for e in dataclasses.fields(kind)} if dataclasses.is_dataclass(kind) else {}
    methods = {node.name: node.body for node in body if isinstance(node, ast.FunctionDef)}
    inner = methods.get("__init__", [])
    for node, following in pairwise([*body, *inner, None]):
        if not isinstance(node, ast.Assign | ast.AnnAssign):
            continue
        target = ast.unparse(node.targets[0] if isinstance(node, ast.Assign) else node.target)
        name = target.removeprefix("self.")
        said = getattr(getattr(following, "value", None), "value", None)
        text = said if isinstance(following, ast.Expr) and isinstance(said, str) else None
        if name.startswith("_") or not name.isidentifier() or (node in inner and not text):
            continue
        shown = f"{name}: {ast.unparse(node.annotation)}" if hasattr(node, "annotation") else name
        if name in fields:
            text = text or _described(kind, name)
            if fields[name].default is not dataclasses.MISSING:
                shown += f" = {_default(fields[name].default)}"
            elif fields[name].default_factory is not dataclasses.MISSING:
                shown += " = ..."
        elif node in body and isinstance(node.value, ast.Constant):
            shown += f" = {node.value.value!r}"
        yield name, _item(shown, text)


def _described(kind: type, name: str) -> str | None:
    setting = settings_of(kind).get(name)
    return setting.description if setting else None


def _item(code: str, text: str | None) -> str:
    if not text:
        return f"- `{code}`"
    parts = (" ".join(each.split()) for each in _prose(text).split("\n- "))
    return f"- `{code}`: " + "\n  - ".join(parts)


def _returned(function: Any) -> str:
    return get_annotations(function, format=Format.STRING).get("return", "Any")


def _code(name: str, function: Any, *, returns: bool = True) -> str:
    """Return a signature as a fenced block, with a line for each parameter if it is long."""
    function = inspect.unwrap(function)  # without the keywords that are deprecated
    parts, starred = [], False
    for each in inspect.signature(function, annotation_format=Format.STRING).parameters.values():
        if each.name in {"self", "cls"} or each.name.startswith("_"):
            continue
        if each.kind is each.KEYWORD_ONLY and not starred:
            parts.append("*")
        starred |= each.kind in {each.KEYWORD_ONLY, each.VAR_POSITIONAL}
        stars = "*" if each.kind is each.VAR_POSITIONAL else "**" * (each.kind is each.VAR_KEYWORD)
        default = "" if each.default is each.empty else f" = {_default(each.default)}"
        parts.append(f"{stars}{each.name}: {each.annotation}{default}")
    head = f"await {name}" if inspect.iscoroutinefunction(function) else name
    tail = f" -> {_returned(function)}" if returns else ""
    line = f"{head}({', '.join(parts)}){tail}"
    if len(line) > _WIDTH:
        line = f"{head}(\n" + "".join(f"    {part},\n" for part in parts) + f"){tail}"
    return f"```text\n{line}\n```"


def _default(value: object) -> str:
    if isinstance(value, enum.Enum):
        return f"{type(value).__name__}.{value.name}"
    if value is None or isinstance(value, int | float | str | bytes | tuple):
        return repr(value) if len(repr(value)) < 40 else "..."
    return str(getattr(value, "__name__", "..."))


def _prose(docstring: str | None) -> str:
    """Return a docstring in Google's style as Markdown, without its citations for contributors."""

    def section(found: re.Match[str]) -> str:
        title, body = found[1].replace("Args", "Arguments"), textwrap.dedent(found[2]).strip()
        if title in {"Returns", "Yields"}:
            return f"{title}: {' '.join(body.split())}\n\n"
        entries = (" ".join(each.split()) for each in re.split(r"\n(?=\S)", body))
        items = (re.sub(r"^([\w*]+):", r"`\1`:", each) for each in entries)
        return f"{title}:\n\n" + "".join(f"- {item}\n" for item in items) + "\n"

    text = _CITATIONS.sub("", inspect.cleandoc(docstring or ""))
    return _SECTION.sub(section, text.replace("::\n", ":\n") + "\n").strip()
