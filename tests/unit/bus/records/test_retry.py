"""How a retry names its originals."""

from luxrelay.bus.records.envelope import MessageEnvelope, unwrap, wrap
from luxrelay.bus.records.retry import originals_of


def test_a_malformed_original_is_passed_over():
    envelope = MessageEnvelope(retry=True, groups=("g",), cluster=("1",), originals=("zz:1", ""))
    assert unwrap(blob := wrap(b"job", envelope)) == (envelope, b"job")
    assert originals_of(blob) == []
