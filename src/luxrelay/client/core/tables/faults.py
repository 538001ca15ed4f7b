"""What a reader of a table says when it lacks a value."""

from collections.abc import Collection, Mapping

from luxrelay.bus.tables.view import TableMerge
from luxrelay.client.core.message import TopicMessage
from luxrelay.client.core.relay_choice import may_retry
from luxrelay.errors import ClientRefusedError, KeyErasedError, KeyOverwrittenError, LuxRelayError


def telling_fault(faults: Collection[LuxRelayError]) -> LuxRelayError:
    """Return the one to raise when all relays have failed; a refusal says more than an outage."""

    def rank(fault: LuxRelayError) -> tuple[bool, bool, bool]:
        if not isinstance(fault, ClientRefusedError):
            return False, False, False
        return fault.problem.get("code") == "gateway.no_table", may_retry(fault), True

    return max(faults, key=rank)


def doubt_of(said: Collection[str], absent: Mapping[str, str], *, needs_all: bool) -> str:
    """Return why a table may lack records; empty if there is no such reason.

    Args:
        said: What each relay that has answered says of itself.
        absent: Why each other one has not, by its address.
        needs_all: The reader trusts no relay, so the absent one may be the only honest one.
    """
    if said and all(said):
        return f"the best relay says: {next(iter(said))}"
    if absent and (needs_all or not said):
        place, why = next(iter(absent.items()))
        return f"{place} has not sent its table: {why}"
    return ""


def doubtful_key(merge: TableMerge[TopicMessage]) -> str:
    """Return why some key may be wrong although the relays have answered; empty if none may."""
    if (key := min(merge.overwritten.copy(), default=None)) is not None:
        return _overwritten(key)
    if (key := merge.first_disputed()) is not None:
        return f"the relays disagree whether the record key {key!r:.100} is erased or overwritten"
    return ""


def _overwritten(key: str) -> str:
    return f"other senders have overwritten the record key {key!r:.100}, so its value is not known"


def require_not_overwritten(merge: TableMerge[TopicMessage], topic: str, key: str) -> None:
    """Raise `KeyOverwrittenError` if a key's newest record is of an unwanted sender."""
    if key in merge.overwritten:
        hint = "limit the topic's writers with a policy, and publish the value again"
        error = KeyOverwrittenError(_overwritten(key), where=topic, hint=hint)
        error.key = key
        raise error


def value_of(merge: TableMerge[TopicMessage], topic: str, key: str) -> TopicMessage | None:
    """Return a key's newest record, or None; raise if it is erased, or not known."""
    if (version := merge.values.get(key)) is not None:
        _ = version[3].payload  # raises for a record that does not decrypt
        return version[3]
    require_not_overwritten(merge, topic, key)
    if merge.is_erased(key):
        raise KeyErasedError(f"the record key {key!r:.100} is erased", where=topic)
    return None
