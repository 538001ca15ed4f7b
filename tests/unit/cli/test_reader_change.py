"""The next keyring of a topic, also after two commands have signed the same version."""

from luxrelay.bus import sender_address
from luxrelay.cli.readers.change import ReaderChange
from luxrelay.testing.messages import NAMESPACE, signing_key

OWNER, CARRIER, INSURER = (signing_key(number=n) for n in (1, 2, 3))


def after(keyring, *, add=None, remove=None, past=False, lost=()):
    change = ReaderChange(NAMESPACE, OWNER, keyring)
    change.keep_lost(lost)
    if add:
        change.add(add.public_field, past=past)
    if remove:
        change.remove(sender_address(remove.public_field))
    return change.keyring() if change.has_changed else keyring


def keys_of(keyring, reader):
    return set(keyring.unlock(NAMESPACE, reader).by_id)


def test_adding_a_reader_again_takes_nothing_from_it():
    ring = after(after(None, add=CARRIER), add=INSURER)
    assert after(ring, add=CARRIER) is after(ring, add=INSURER) is ring
    with_past = after(ring, add=INSURER, past=True)
    assert keys_of(with_past, INSURER) == keys_of(ring, OWNER)


def test_a_reader_that_returns_does_not_get_what_it_has_missed():
    without = after(after(None, add=CARRIER), remove=CARRIER)
    back = after(without, add=CARRIER)
    assert keys_of(back, CARRIER) == back.keys.keys() - without.keys.keys() != set()
    assert back.removed == ()


def test_the_key_and_the_removal_of_a_lost_version_are_carried_over_once():
    first = after(None, add=CARRIER)
    lost, won = after(first, remove=CARRIER), after(first, add=INSURER)
    repaired = after(won, lost=[lost, won])
    assert keys_of(repaired, OWNER) > lost.keys.keys() | won.keys.keys()
    assert repaired.unlock(NAMESPACE, CARRIER).exclusion == "removed"
    back = after(repaired, add=CARRIER, lost=[lost])
    assert after(back, lost=[lost]) is back
