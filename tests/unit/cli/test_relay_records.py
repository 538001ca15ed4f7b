"""An export declares what was erased, also when the relay's dated records do not have it all."""

from types import SimpleNamespace

import pytest
import trio
from tests.unit.relay.core.seals import world
from tests.unit.relay.core.seals.world import MIDNIGHT_MS, SHARED, Holdings, sent, verdict_of

from luxrelay._relay.api.http.period_routes import _seal
from luxrelay.bus._seals.seal import DAY_MS, SealPeriod
from luxrelay.cli._relay_records import RelayRecords

DAY = SealPeriod(MIDNIGHT_MS, MIDNIGHT_MS + DAY_MS)


class Client:
    """Gives the calls of an export to a relay, with the HTTP route for seals."""

    def __init__(self, relay):
        self._relay, self.heads = relay, 0

    def name_topic(self, _):
        pass

    def call(self, call):
        if not call.target.startswith("/v1/seals"):
            self.heads += 1
            return self._relay.store.head(bytes.fromhex(call.target[-40:]))
        values = {"topic": SHARED, **DAY._asdict(), "signer": "", "start": b"", "exact": False}
        relay, request = SimpleNamespace(queries=lambda _: self), SimpleNamespace(values=values)
        request.caller = None
        return call.read(trio.run(_seal, relay, request))

    async def seal(self, request):
        return self._relay.signer.sign(request)


@pytest.mark.parametrize(
    ("erased_by_day", "is_whole"),
    [([10], True), ([240], False), ([100, 100, 100], False)],
    ids=["recorded", "too many on the day", "pushed out by later days"],
)
def test_an_export_of_erased_messages_is_partial(tmp_path, erased_by_day, is_whole):
    clock, days, warnings = SimpleNamespace(now_ms=MIDNIGHT_MS), [], []
    limits = {"max_storage_bytes": 1_280_000, "namespace_quota_bytes": 1_280_000}
    with world.opened(tmp_path, 0, clock, cold_store_ttl_ms=9 * DAY_MS, **limits) as relay:
        for sender, count in enumerate(erased_by_day, 1):
            days.append([sent(sender, seq + 1, clock.now_ms) for seq in range(2 * count)])
            relay.offer(days[-1]), relay.erase(*(x.header.content_id for x in days[-1][::2]))
            clock.now_ms += DAY_MS + 60_000
            relay.store.expire(clock.now_ms)
        relay.restart()
        records = RelayRecords(client := Client(relay), SHARED, 0, warnings.append)
        records.survey(DAY)
        records.messages = Holdings({}, days[0][1::2]).messages

        assert verdict_of(DAY, records, [[relay]]).state == "partial"
        assert (client.heads, len(warnings)) == ((0, 0) if is_whole else (1, 1))
