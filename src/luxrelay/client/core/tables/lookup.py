"""`look_up`: the newest record of one key, from all relays that answer."""

from collections.abc import Iterable
from functools import partial

from luxrelay.bus.tables.view import TableMerge
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.message import TopicMessage
from luxrelay.client.core.ports import ReadRelay
from luxrelay.client.core.relay_choice import FAULTS, Round
from luxrelay.client.core.tables.entries import EntryReader
from luxrelay.client.core.tables.faults import doubt_of, doubtful_key, telling_fault, value_of
from luxrelay.client.core.topics import require_record_key
from luxrelay.errors import LuxRelayError


async def look_up(
    core: ClientCore[ReadRelay], topic: str, key: str, senders: Iterable[bytes]
) -> TopicMessage | None:
    """Return what `AsyncClient.get` does."""
    require_record_key(key)
    reader = EntryReader(core, topic, senders)
    await reader.open()
    merge = await core.first(partial(_ask_all, core, reader, key))
    return value_of(merge, reader.topic, key)


async def _ask_all(
    core: ClientCore[ReadRelay], reader: EntryReader, key: str
) -> TableMerge[TopicMessage]:
    relays = core.relays_for([reader.topic])
    merge = TableMerge[TopicMessage](reader.topic_id, len(relays.clients))
    said: dict[str, str] = {}
    faults: list[LuxRelayError] = []
    absent = dict.fromkeys(relays.places, "it has not answered lately")

    async def ask(relay: ReadRelay) -> None:
        index, place = relays.index(relay), relays.place(relay)
        try:
            await core.limits(relays, relay)
            page = await relay.table_key(reader.topic, key)
            entries = await reader.verified(page.entries, relay.checks)
        except FAULTS as fault:
            faults.append(fault)
            absent[place] = fault.what
            return
        del absent[place]
        said[place] = page.incomplete
        merge.answered(index, page.firm)
        for each in entries:
            if not reader.is_ahead(each):
                reader.add(merge, index, each)
        reader.add_marks(merge, index, page)

    current = Round(relays).next_relay()  # it leaves a relay that has timed out
    asked = current, *relays.responsive_others(current)
    await core.runtime.together([partial(ask, each) for each in asked])
    if not said:
        raise telling_fault(faults)
    if relays.place(current) in said:
        relays.worked(current)
    doubt = doubt_of(said.values(), absent, needs_all=reader.is_selective)
    if doubt := doubt or doubtful_key(merge):
        core.report_incomplete(doubt, "a table")
    return merge
