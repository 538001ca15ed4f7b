"""finality sign: a validator's decision, as a signed statement for the file that relays read."""

import argparse
import sys
import time
from typing import Final

from luxrelay.bus import NamespaceId, message_id
from luxrelay.bus.constants import HASH_BYTES, MAX_U64, NAMESPACE_BYTES
from luxrelay.bus.finality import FinalityRow, FinalityState, FinalityStatement
from luxrelay.cli.options.arguments import SubParsers, add_command, hex_bytes, whole_number
from luxrelay.cli.options.passphrase import add_passphrase_file, open_key
from luxrelay.cli.process.output import print_json
from luxrelay.errors import UsageError

_STATES: Final = {state.name.lower(): state for state in FinalityState if state.value}


def register(commands: SubParsers) -> None:
    """Add the command."""
    finality = commands.add_parser("finality", help="sign finality statements")
    actions = finality.add_subparsers(dest="action", metavar="ACTION", required=True)
    sign = add_command(
        actions,
        "sign",
        "print a signed statement in hex; append it to the file that [finality] names",
        "luxrelay finality sign --key validator.pem --network devnet --number 1 "
        "NAMESPACE:SEQ:HEADERHASH >> statements.hex",
        _sign,
    )
    sign.add_argument("--key", required=True, metavar="FILE", help="the signer's key file")
    add_passphrase_file(sign)
    sign.add_argument("--network", required=True, metavar="NAME", help="name of the network")
    sign.add_argument(
        "--number",
        required=True,
        type=whole_number(1, MAX_U64),
        metavar="N",
        help="statement number; must increase with each statement of the signer",
    )
    sign.add_argument("--json", action="store_true", help="print JSON that includes the hex")
    sign.add_argument(
        "rows",
        nargs="+",
        metavar="ROW",
        help="NAMESPACE:SEQ:HEADERHASH, with :STATE unless it is finalized: "
        + ", ".join(_STATES)
        + ". The three are header.namespaceId, header.seq and headerHash in the output of --json "
        "of `luxrelay sub` and `query`",
    )


def _sign(arguments: argparse.Namespace) -> int:
    rows = tuple(sorted(map(_row, arguments.rows), key=FinalityRow.encode))
    for row in rows:
        # The only wrong id that can be recognised without the message; relays warn of the others.
        is_slot = row.header_hash == message_id(row.namespace_id, row.seq)
        if is_slot and row.state is not FinalityState.REORGED:
            print(
                f"luxrelay: the row of sequence {row.seq} has the messageId, which matches no "
                "message; a statement needs the headerHash",
                file=sys.stderr,
            )
    statement = FinalityStatement(
        network=arguments.network,
        number=arguments.number,
        issued_ms=time.time_ns() // 1_000_000,
        rows=rows,
    ).signed_by(open_key(arguments.key, arguments.passphrase_file))
    text = statement.encode().hex()
    if not arguments.json:
        print(text)
        return 0
    print_json(
        {
            "statement": "0x" + text,
            "signer": "0x" + statement.signer.hex(),
            "network": statement.network,
            "number": statement.number,
            "issuedMs": statement.issued_ms,
            "rows": [
                {
                    "namespaceId": "0x" + row.namespace_id.hex(),
                    "seq": row.seq,
                    "headerHash": "0x" + row.header_hash.hex(),
                    "state": row.state.name.lower(),
                }
                for row in rows
            ],
        }
    )
    return 0


def _row(text: str) -> FinalityRow:
    parts = text.split(":")
    if len(parts) not in (3, 4):
        raise UsageError(
            "expected NAMESPACE:SEQ:HEADERHASH or NAMESPACE:SEQ:HEADERHASH:STATE", where=text[:200]
        )
    state = _STATES.get(parts[3] if len(parts) == 4 else "finalized")
    if state is None:
        raise UsageError(f"the state must be one of {', '.join(_STATES)}", where=text[:200])
    try:
        seq = whole_number(1, MAX_U64)(parts[1])
    except argparse.ArgumentTypeError as error:
        raise UsageError(str(error), where=text[:200]) from error
    return FinalityRow(
        NamespaceId(hex_bytes(parts[0], NAMESPACE_BYTES, text[:200])),
        seq,
        hex_bytes(parts[2], HASH_BYTES, text[:200]),
        state,
    )
