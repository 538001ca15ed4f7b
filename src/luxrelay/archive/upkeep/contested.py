"""The contested messages that relays list and the archive lacks."""

import pyarrow.compute as pc

from luxrelay.archive.rows.gaps import above
from luxrelay.archive.rows.schema import MESSAGES
from luxrelay.archive.tables.account import extents_of
from luxrelay.archive.tables.delta import is_in, retired, table_rows
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.archive.tables.missing_reasons import passed_by_time, passed_rows
from luxrelay.bus import MsgHeader
from luxrelay.spark.source.relays.contests import Contests, Offer
from luxrelay.spark.source.tasks.late_contents import within


def unarchived(folder: ArchiveFolder, contests: Contests) -> list[Offer]:
    """Return the contested messages in planned ranges whose row or payload the archive lacks.

    Later sequences wait for their batch, which appends their winners.
    """
    if not (names := {contest.slot.namespace for contest in contests}):
        return []
    owed = above(extents_of(folder, names).values(), retired(folder, names))
    passed = passed_by_time(passed_rows(folder, names))
    offers = [offer for each in within(contests, owed) for offer in each.offers.values()]
    dates = (MsgHeader.decode(offer.message.header).timestamp for offer in offers)
    offers = [
        x for x, at in zip(offers, dates, strict=True) if not passed.within(*x.slot, (at, at))
    ]
    if not offers:
        return []
    seqs = [offer.content.seq for offer in offers]
    named = is_in(MESSAGES, "content_id", [offer.content.content_id for offer in offers])
    named &= (pc.field("seq") >= min(seqs)) & (pc.field("seq") <= max(seqs))
    known, bare = (
        set(table_rows(folder, MESSAGES, ["content_id"], condition)["content_id"].to_pylist())
        for condition in (named, named & pc.field("blob").is_null())
    )
    return [
        offer
        for offer in offers
        if offer.content.content_id not in known
        or (offer.content.content_id in bare and offer.holders)
    ]
