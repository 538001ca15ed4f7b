"""request: send one request and print its reply."""

import argparse
import os
import sys
from base64 import b64encode

from luxrelay.cli.options.arguments import (
    SubParsers,
    add_command,
    add_sidecar,
    chosen_ciphertext,
    local_path,
    whole_number,
)
from luxrelay.cli.options.client_options import (
    add_client,
    add_encrypted,
    add_key,
    chosen_key,
    read_message,
    relay_with_warnings,
)
from luxrelay.cli.options.envelope import add_attributes, chosen_attributes
from luxrelay.cli.options.owners import add_owner, chosen_owners
from luxrelay.cli.options.quotas import add_quota, chosen_payer
from luxrelay.cli.process.output import payload_line, print_json
from luxrelay.cli.process.stopping import sigterm_interrupts
from luxrelay.client.client import Client
from luxrelay.client.config import PublisherConfig
from luxrelay.client.core.requests.caller import TIMEOUT_S
from luxrelay.client.core.senders import addresses
from luxrelay.errors import PublishError, UsageError


def register(commands: SubParsers) -> None:
    """Add the command."""
    parser = add_command(
        commands,
        "request",
        "send a request and print its reply",
        "luxrelay request /prices/1/quote apples",
        _run,
    )
    parser.add_argument("topic", metavar="TOPIC", help="content topic that a responder reads")
    text = parser.add_argument("text", metavar="TEXT", help="the request")
    text.required = False  # "?" would match nothing before an option, and refuse what follows it
    add_client(parser)
    parser.add_argument(
        "--file", type=local_path, metavar="FILE", help="send the bytes of FILE in place of TEXT"
    )
    add_key(parser)
    add_attributes(parser)
    add_quota(parser)
    add_sidecar(parser)
    add_encrypted(parser)
    parser.add_argument(
        "--wait-s",
        type=whole_number(1, 3_600),
        default=int(TIMEOUT_S),
        metavar="N",
        help="seconds to wait for the reply (default %(default)s)",
    )
    parser.add_argument(
        "--responder",
        action="append",
        metavar="ADDRESS",
        help="accept only a reply of this signing key; repeat it (default: any sender)",
    )
    add_owner(parser, "in the topic of the replies, accept only one")
    parser.add_argument(
        "--topic-owner",
        metavar="ADDRESS",
        help="owner of TOPIC; if its signed policy lists readers, encrypt request and reply",
    )
    parser.add_argument(
        "--reply-topic", metavar="TOPIC", help="where replies come (default: TOPIC/replies)"
    )
    forms = parser.add_mutually_exclusive_group()
    forms.add_argument("--json", action="store_true", help="print JSON")
    forms.add_argument(
        "--raw", action="store_true", help="write the exact bytes of the reply, without escapes"
    )


def _run(arguments: argparse.Namespace) -> int:
    if (arguments.text is None) == (arguments.file is None):
        raise UsageError("give either TEXT or --file")
    payload = (
        os.fsencode(arguments.text) if arguments.file is None else read_message(arguments.file)
    )
    ciphertext, attributes = chosen_ciphertext(arguments), chosen_attributes(arguments)
    key, config = chosen_key(arguments), PublisherConfig(remember=True)
    owners = chosen_owners(arguments, [arguments.reply_topic or f"{arguments.topic}/replies"])
    if arguments.topic_owner is not None:
        (owners[arguments.topic],) = addresses(arguments.topic_owner, "--topic-owner")
    with (
        sigterm_interrupts(),
        relay_with_warnings(arguments) as relay,
        Client(
            relay,
            key=key,
            config=config,
            fee=chosen_payer(arguments, key),
            owners=owners,
            encrypted=[arguments.topic] if arguments.encrypted else [],
        ) as client,
    ):
        wanted = {"responders": arguments.responder, "reply_topic": arguments.reply_topic}
        try:
            reply = client.request(
                arguments.topic,
                payload,
                arguments.wait_s,
                ciphertext=ciphertext,
                attributes=attributes,
                **wanted,
            )
        except PublishError as error:
            error.hint = error.hint.replace("--owner", "--topic-owner")  # the other is the replies'
            raise
    if arguments.raw:
        sys.stdout.buffer.write(reply.payload)
    elif arguments.json:
        blob = b64encode(reply.payload).decode()
        print_json({"header": reply.header.to_json(), "blob": blob, "attributes": reply.attributes})
    else:
        print(payload_line(reply.payload))
    return 0
