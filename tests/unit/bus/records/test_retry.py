"""How a retry names its originals."""

from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.bus.records.envelope import MessageEnvelope, unwrap, wrap
from luxrelay.bus.records.retry import ORIGINALS_MAX, originals_after, originals_of
from luxrelay.client import LaneSigner


def test_a_long_chain_keeps_the_senders_own_message_and_the_latest_retries():
    signer, blob, ids = LaneSigner(SigningKey.generate(), topic_namespace("/a/1/b")), b"job", []
    for time_ms in range(1, 2 * ORIGINALS_MAX):
        header = MsgHeader.decode(signer.sign(blob, time_ms).header)
        ids.append(header.content_id)
        originals = originals_after(header, unwrap(blob)[0] or MessageEnvelope())
        blob = wrap(b"job", MessageEnvelope(retry=True, groups=("g",), originals=originals))
    assert [each.content_id for each in originals_of(blob)] == ids[:1] + ids[1 - ORIGINALS_MAX :]


def test_a_malformed_original_is_passed_over():
    envelope = MessageEnvelope(retry=True, groups=("g",), cluster=("1",), originals=("zz:1", ""))
    assert unwrap(blob := wrap(b"job", envelope)) == (envelope, b"job")
    assert originals_of(blob) == []
