"""group skip: give up on dead letters, so that their keys go on and their room is freed."""

import argparse

from luxrelay.bus.model.groups import key_hash
from luxrelay.cli.group.stored_letters import named, stored_letters, without_letter
from luxrelay.cli.process.output import print_json, printable
from luxrelay.errors import InputError, UsageError


def skip(arguments: argparse.Namespace) -> int:
    """Run the command."""
    if sum(map(bool, (arguments.ids, arguments.record_key, arguments.all))) != 1:
        raise UsageError("give either ids, --record-key or --all", where="ID")
    letters, record = stored_letters(arguments)
    dead = [each for each in letters if each.from_relay and not record.has(each)]
    gone = without_letter(arguments, letters, record)
    # Only who names a letter cancels its retry: `retry ID` and then `skip --all` keeps that one.
    chosen = [each for each in dead if not record.is_retrying(each)] if arguments.all else []
    parked = [x for x in gone if x.letter_id not in record.retrying] if arguments.all else []
    if key := arguments.record_key:
        chosen = [each for each in dead if each.letter.key == key]
        parked = [each for each in gone if each.key_hash == key_hash(key)]
        if not (chosen or parked):
            hint = "give an id from `group dead-letters`, which also names letters that are gone"
            raise InputError("no dead letter has this record key", where=key[:64], hint=hint)
    for given in arguments.ids:
        prefix = given.lower().removeprefix("0x")
        own = [each for each in gone if prefix and each.letter_id.hex().startswith(prefix)]
        if len(own) == 1:
            parked += own
        else:
            chosen += filter(dead.__contains__, named(given, letters))
    skipped: dict[tuple[str, bytes], str]
    skipped = {(each.source, each.header.content_id): each.id for each in chosen}
    skipped |= {(each.source, each.letter_id): each.letter_id.hex() for each in parked}
    for source in {source for source, _ in skipped}:
        record.skip(source, [letter_id for own, letter_id in skipped if own == source])
    if arguments.json:
        print_json({"topic": arguments.topic, "skipped": list(skipped.values())})
    else:
        print(printable(f"{len(skipped)} dead letters of {arguments.topic} were skipped"))
    return 0
