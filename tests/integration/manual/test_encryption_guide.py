"""The guide to encrypted topics works as typed."""

import json

import pytest

from .test_docs_commands import blocks, terminal, typed  # noqa: F401  a fixture

pytestmark = pytest.mark.long
PAGE = "docs/how-to/encrypt.md"


def test_the_carrier_reads_until_it_is_replaced(terminal, eventually):  # noqa: F811
    terminal.begin("luxrelay dev --port 0")
    eventually(lambda: "ready" in (terminal.folder / "log").read_text())
    lines, (program,) = typed(PAGE), blocks(PAGE, "python")
    for line in lines[:4]:
        terminal.type(line)
    owner = json.loads(terminal.type("luxrelay keys show owner.pem --json"))["address"]
    publish, subscribe = (line.replace("OWNER", owner) for line in lines[4:6])
    terminal.type(publish)
    assert terminal.type(subscribe) == "two crates for Ada\n"
    (terminal.folder / "orders.py").write_text(program.replace("OWNER", owner))
    assert terminal.python("orders.py", output="printed").wait(300) == 0
    assert (terminal.folder / "printed").read_text() == "two crates for Ada\none crate for Bo\n"

    *_, listed = map(terminal.type, lines[6:])
    assert listed.count("all records") == 2
    assert terminal.type(subscribe.replace("carrier", "insurer")) == "two crates for Ada\n"
    assert "has removed" in terminal.type(f"! {subscribe} 2>&1")
