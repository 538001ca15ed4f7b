"""The guide's shipper and two carriers work as typed."""

import os
import re
import shlex
import subprocess
import sys
from contextlib import closing

import pytest
from tests.history.firms import Firms
from tests.history.relays import wait_for

from .output import ShownOutput
from .test_docs_commands import ROOT, typed

pytestmark = [pytest.mark.slow, pytest.mark.long]
PAGE, QUOTE = "docs/how-to/consortium.md", "/freight/north/quote"


def test_a_carrier_answers_and_its_competitor_sees_nothing(tmp_path, eventually):
    serve, ask = re.findall(r"(?s)```python\n(.*?)```", (ROOT / PAGE).read_text())
    with closing(Firms(tmp_path)) as firms, ShownOutput(PAGE) as shown:
        (shipper,), (north,), (south,) = map(firms.found, ("shipper", "north", "south"))
        firms.start(*firms.relays)
        *_, printed = (firms.steward(*shlex.split(line)[2:]) for line in typed(PAGE))
        shown.check(printed.replace(str(firms.roster), "freight.roster"))
        firms.hand_to(south)
        firms.wait_for_version(*firms.relays)

        def program(code, relay):
            assert "Client()" in code
            variables = {"LUXRELAY_TOKEN": firms.token}
            words = sys.executable, "-c", code.replace("Client()", f"Client({relay.gateway!r})")
            env = os.environ | variables
            return subprocess.Popen(words, env=env, stdout=subprocess.PIPE, text=True)

        with program(serve, north) as server:
            try:
                shown.wait(eventually, lambda: program(ask, shipper).communicate()[0])
            finally:
                server.kill()
        with shipper.application() as client:
            client.publish("/freight/south/orders", "one crate")
        wait_for(lambda: south.payloads("/freight/south/orders"), "South's own order")
        assert south.payloads(QUOTE) == south.payloads(f"{QUOTE}/replies") == set()
