"""The messages that `group retry` has published up to 0.9.0, and that stores still have."""

from dataclasses import replace

from luxrelay.bus import MsgHeader
from luxrelay.bus.proofs.storage_receipt import peer_text
from luxrelay.bus.records.dead_letter import DeadLetter
from luxrelay.bus.records.envelope import MessageEnvelope, unwrap, wrap
from luxrelay.bus.records.retry import original_of


def originals_after(header, envelope, index=None):
    """Return how the retry of a message, or of a record of it, names its originals."""
    named = dict.fromkeys([original_of(header), original_of(header, index)])
    texts = (":".join([*(x.hex() for x in ids), str(time_ms)]) for *ids, time_ms in named)
    return *envelope.originals, *texts


def retry_of(message, *cluster):
    """Return the blob that runs the job of a dead letter again; ``cluster`` has further names."""
    letter = DeadLetter.decode(message.payload)
    sent = unwrap(letter.envelope)[0] or MessageEnvelope()
    envelope = replace(
        sent,
        retry=True,
        groups=(letter.group,),
        cluster=(peer_text(message.header.sender_pub_key[1:]), *cluster),
        originals=originals_after(MsgHeader.decode(letter.header.encode()), sent, letter.index),
        letters=(message.header.content_id.hex(),) * bool(letter.key),
    )
    return wrap(letter.payload, envelope)
