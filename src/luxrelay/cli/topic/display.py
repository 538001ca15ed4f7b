"""The descriptions of topics as text."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from luxrelay.base.settings.units import duration_text, size_text
from luxrelay.base.times import time_text
from luxrelay.bus.changes.change import CARRIED
from luxrelay.cli.process.output import printable, table

_LABELS: Final = {
    "ttl_ms": "retention",
    "quota_bytes": "quota",
    "when_full": "when-full",
    "queue_groups": "queue",
    "keep_latest": "keep-latest",
}
_CARRIERS: Final = {
    "": "is not carried",
    "cluster": "belongs to the cluster",
    "file": "is in the relay's file",
    "follow": "is followed by this relay only; `luxrelay cluster adopt` makes it the cluster's",
    "open": "is carried because the relay is open",
}


def overview_text(topics: Sequence[Mapping[str, Any]]) -> str:
    """Return a line for each topic or pattern that is carried."""
    shown = "ttl_ms", "quota_bytes", "when_full"
    rows = [
        (
            printable(topic["name"]),
            *(_value(name, topic["settings"][name]["value"]) for name in shown),
            _used(topic),
            printable(topic["carriedBy"])
            + ", has a conflict" * bool(topic["conflicts"])
            + ", a change waits" * bool(topic["changes"]),
        )
        for topic in topics
        if topic["carriedBy"]
    ]
    return table(("name", "retention", "quota", "when full", "quota used", "source"), rows)


def description_text(topic: Mapping[str, Any]) -> str:
    """Return the settings and the changes of one."""
    carrier = _CARRIERS.get(topic["carriedBy"], f"is carried by the {topic['carriedBy']}")
    parts = [printable(f"{topic['name']} {carrier}")]
    if topic["carriedBy"]:
        parts[0] += f", and uses {size_text(topic['usedBytes'])}, {_used(topic)} of its quota"
        rows = [
            (_label(name), _value(name, each["value"]), _source(name, each))
            for name, each in topic["settings"].items()
        ]
        parts.append(table(("setting", "value", "source"), rows))
    if topic["changes"]:
        lost: dict[str, list[str]] = {}
        for each in topic["conflicts"]:
            lost.setdefault(each["id"], []).append(_label(each["setting"]))
        rows = [
            (time_text(x["timeMs"], "%F %T"), printable(x["author"]), _what(x, lost.get(x["id"])))
            for x in sorted(topic["changes"], key=lambda each: each["timeMs"])
        ]
        parts.append(table(("changed (UTC)", "by", "what"), rows))
    return "\n\n".join(parts)


def _used(topic: Mapping[str, Any]) -> str:
    return f"{100 * topic['usedBytes'] // max(1, topic['settings']['quota_bytes']['value'])} %"


def _source(name: str, setting: Mapping[str, Any]) -> str:
    source, written = printable(setting["source"]), setting["fileValue"]
    if written is None or written == setting["value"]:
        return source
    return f"{source} (the file has {_value(name, written)})"


def _what(change: Mapping[str, Any], lost: Sequence[str] | None) -> str:
    values = {name: value for name, value in change["values"].items() if name != CARRIED}
    said = [f"{_label(k)} {_value(k, v)}" for k, v in values.items() if v is not None]
    if not change["values"][CARRIED]:
        said = ["deleted"]
    elif _LABELS.keys() <= values.keys():
        said = ["created", *said]
    else:
        said += [f"{_label(name)} unset" for name, value in values.items() if value is None]
    text = ", ".join(said) or "adopted"
    if change["waits"]:
        text += "; waits for all relays or the erase key"
    if lost:
        text += f"; conflict: another change of {', '.join(lost)} keeps more, and counts"
    return text


def _label(name: str) -> str:
    return printable(_LABELS.get(name, name))


def _value(name: str, value: Any) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int):
        return duration_text(value) if name == "ttl_ms" else size_text(value)
    return printable(" ".join(value) or "no" if isinstance(value, list) else str(value))
