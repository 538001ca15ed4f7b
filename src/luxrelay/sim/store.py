"""The message store of a simulated node: lanes in dictionaries."""

from luxrelay.bus import NamespaceId
from luxrelay.sim.traffic import NAMESPACE
from luxrelay.sync.actions import AskPage
from luxrelay.sync.heads import PeerHead, SeqRange, holes_between
from luxrelay.sync.messages import SyncStatus


class SimLane:
    """The messages of one lane: sequence number to envelope."""

    __slots__ = ("contiguous", "messages")

    def __init__(self) -> None:
        self.messages: dict[int, bytes] = {}
        self.contiguous = 0


class LaneStore:
    """What a node has stored; it survives a crash."""

    __slots__ = ("lanes", "size")

    def __init__(self) -> None:
        self.lanes: dict[NamespaceId, SimLane] = {}
        self.size = 0
        """Messages held."""

    def put(self, namespace_id: NamespaceId, seq: int, data: bytes) -> bool:
        """Store a message; False when its slot is taken."""
        lane = self.lanes.get(namespace_id)
        if lane is None:
            lane = self.lanes[namespace_id] = SimLane()
        if seq in lane.messages:
            return False
        lane.messages[seq] = data
        while lane.contiguous + 1 in lane.messages:
            lane.contiguous += 1
        self.size += 1
        return True

    def heads(self) -> list[PeerHead]:
        """Return the head of every lane."""
        return [
            PeerHead(
                namespace_id=namespace_id,
                parent_id=NAMESPACE,
                earliest_seq=min(lane.messages),
                contiguous_seq=lane.contiguous,
                latest_seq=max(lane.messages),
                messages=len(lane.messages),
            )
            for namespace_id, lane in self.lanes.items()
        ]

    def gaps(self) -> dict[NamespaceId, list[SeqRange]]:
        """Return what is missing below the latest message of each lane."""
        found = {}
        for namespace_id, lane in self.lanes.items():
            latest = max(lane.messages)
            if latest > lane.contiguous:
                found[namespace_id] = holes_between(
                    lane.contiguous + 1, latest, sorted(lane.messages)
                )
        return found

    def page(self, ask: AskPage) -> tuple[list[tuple[int, bytes]], SyncStatus]:
        """Return the messages that a page asks for, and how it ends."""
        lane = self.lanes.get(ask.namespace_id)
        if lane is None:
            return [], SyncStatus(complete=True)
        start = int.from_bytes(ask.cursor, "big") if ask.cursor else ask.from_seq
        seqs = sorted(seq for seq in lane.messages if start < seq <= ask.to_seq)
        part = seqs[: ask.max_messages]
        more = len(part) < len(seqs)
        end = part[-1] if more else min(ask.to_seq, max(lane.messages))
        gaps = tuple(holes_between(start + 1, end, part))
        status = SyncStatus(
            complete=not more and not gaps,
            last_seq=part[-1] if part else 0,
            has_more=more,
            earliest_seq=min(lane.messages),
            gaps=gaps,
            next_cursor=part[-1].to_bytes(8, "big") if more else b"",
        )
        return [(seq, lane.messages[seq]) for seq in part], status
