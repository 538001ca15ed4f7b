"""The tutorial of a shipper and a carrier works as typed, and keeps the two apart."""

import re

import pytest

from luxrelay import Client

from .test_docs_commands import blocks, terminal, typed  # noqa: F401  a fixture

pytestmark = [pytest.mark.slow, pytest.mark.long]
PAGE, TOPIC, ORDER = (
    "docs/tutorial/two-organisations.md",
    "/freight/1/orders",
    "two crates to Bergen",
)


def test_a_shipper_and_a_carrier(terminal, eventually):  # noqa: C901, F811  one story
    folder = terminal.folder
    names, relays, (carriers, shippers), said = {}, {}, blocks(PAGE, "toml"), ""

    def filled(text):
        return terminal.moved(re.sub(r"\b(\w+_RELAY|SHIPPER)\b", lambda x: names[x[0]], text))

    def write_config(firm, text):
        (folder / firm).mkdir()
        (folder / firm / "relay.toml").write_text(filled(text))

    def start(firm):
        line = f"luxrelay node run --config {firm}/relay.toml"
        relays[firm] = terminal.run_node(line, folder / firm, eventually)

    def client_of(firm):
        return Client(relays[firm].gateway, (folder / firm / "app.token").read_text().strip())

    write_config("carrier", carriers)
    for line in typed(PAGE):
        firm = "shipper" if relays else "carrier"
        if " node run " in line:
            start(firm)
            continue
        if " node id " in line and relays:
            write_config(firm, shippers)
        if " sub " in line:
            with client_of("shipper") as other_key:
                other_key.publish(TOPIC, "not an order")
        said = terminal.type(filled(line))
        if " node id " in line:
            names[f"{firm.upper()}_RELAY"] = said.strip()
        elif " keys new " in line:
            names["SHIPPER"] = re.search(r"address +(\w+)", said)[1]
        elif " pub " in line:
            publish = line
    assert said == f"{ORDER}\n"

    for firm in relays:
        with client_of(firm) as client, client.subscribe(TOPIC, group="workers") as worker:
            jobs = [worker.receive(120) for _ in range(2)]
            assert ORDER in [each.text for each in jobs]
            worker.ack()

    (program,) = blocks(PAGE, "python")
    (folder / "read.py").write_text(filled(program))
    carriers_relay = terminal.running[0]
    for _ in ("with its relay", "without"):
        assert terminal.python("read.py", output="read").wait(120) == 0
        carriers_relay.terminate()
        carriers_relay.wait(120)
    assert (folder / "read").read_text() == f"{ORDER}\n" * 2
    assert ORDER in terminal.type(filled("luxrelay verify received.json --sender SHIPPER"))

    start("carrier")  # only the shipper's relay dials, so it has to do that again
    terminal.type(filled(publish.replace("order.json", "second.json")))
