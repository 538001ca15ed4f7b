"""The tutorial from a topic to a Delta table and back works as typed."""

import json
from textwrap import indent

import pytest
from deltalake import DeltaTable

from luxrelay.client.connection import Contexts

from .test_docs_commands import blocks, terminal, typed  # noqa: F401  a fixture

pytestmark = [pytest.mark.slow, pytest.mark.spark, pytest.mark.long]
PAGE = "docs/tutorial/spark.md"


def test_sales_reach_a_table_once_and_their_totals_a_topic(terminal, eventually):  # noqa: F811
    dev, *lines = typed(PAGE)
    terminal.begin(f"{dev} --port 0")
    relay = eventually(lambda: Contexts.read().chosen(None))
    program = "".join(blocks(PAGE, "python")).replace("127.0.0.1:9641", relay.sync)
    (terminal.folder / "sales.py").write_text(program)

    totals = []
    for line in lines:
        if " sub " in line:
            assert terminal.python("sales.py", output="spark").wait(600) == 0
            rows = map(json.loads, terminal.type(line).splitlines())
            totals.append({each["item"]: each["crates"] for each in rows})
        else:
            terminal.type(line)

    assert totals == [{"apples": 2, "pears": 1}, {"apples": 5, "pears": 1}]
    assert DeltaTable(terminal.folder / "sales").to_pyarrow_table().num_rows == 3


def test_the_readmes_orders_reach_a_table(terminal, eventually):  # noqa: F811
    terminal.begin("luxrelay dev --port 0")
    relay = eventually(lambda: Contexts.read().chosen(None))
    client, job = blocks("README.md", "python")
    session = "from luxrelay.archive import ArchiveSession\nwith ArchiveSession() as session:\n"
    job = "spark = session.spark\n" + job.replace("127.0.0.1:9641", relay.sync)
    (terminal.folder / "orders.py").write_text(client + session + indent(job, "    "))

    assert terminal.python("orders.py", output="spark").wait(600) == 0
    assert DeltaTable(terminal.folder / "orders").to_pyarrow_table().num_rows == 3
