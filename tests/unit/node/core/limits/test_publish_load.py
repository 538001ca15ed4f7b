"""When a relay counts as loaded by its own clients."""

from luxrelay.node.core.limits.load import PublishLoad


def test_a_refusal_or_lasting_work_is_load_for_a_while():
    now = 0.0
    load = PublishLoad(lambda: now)
    for now in range(1, 61):
        load.note_commit(now - 0.1)
    assert not load.is_high()
    for now in range(61, 91):
        load.note_commit(now - 0.9)
    assert load.is_high()
    now = 200.0
    assert not load.is_high()
    load.note_refusal()
    assert load.is_high()
    now = 231.0
    assert not load.is_high()
