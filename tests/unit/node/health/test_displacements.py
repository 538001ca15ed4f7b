"""The health check on displaced messages."""

from types import SimpleNamespace

from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.node.health.displacements import Displacements
from luxrelay.node.store import IncomingMessage, RelayStore
from luxrelay.node.store.displaced import limits

NOW, TOPIC = 1_800_000_000_000, "/shop/1/orders"


def test_it_warns_only_when_their_room_runs_out(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "MESSAGES_MAX", 4)
    key, parent = SigningKey.generate(), topic_namespace(TOPIC)
    processes = {blob: LaneSigner(key, parent) for blob in (b"first", b"second")}
    with RelayStore.open(tmp_path / "store", now_ms=NOW) as store:
        check = Displacements(store, SimpleNamespace(name_of=lambda _: TOPIC), lambda: NOW)
        said = []
        for _ in range(5):
            rivals = {MsgHeader.decode(y.sign(x, NOW).header): x for x, y in processes.items()}
            for header in sorted(rivals, key=lambda each: each.content_id, reverse=True):
                blob = rivals[header]
                message = IncomingMessage(header=header, blob=blob, parent=parent, received_at=NOW)
                store.put_many([message], NOW)
            said.append(" ".join(each.text for each in check.problems()))
    assert said[:2] == ["", ""]
    assert ("75% of their room" in said[2], "lost" in said[2]) == (True, False)
    assert "are lost" in said[4]
