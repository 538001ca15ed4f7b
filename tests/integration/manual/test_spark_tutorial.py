"""The tutorial from a topic to a Delta table and back works as typed."""

import pytest
from deltalake import DeltaTable

from luxrelay.client.connection import Contexts

from .output import ShownOutput
from .test_docs_commands import blocks, terminal, typed  # noqa: F401  a fixture

pytestmark = [pytest.mark.slow, pytest.mark.spark, pytest.mark.long]
PAGE = "docs/tutorial/spark.md"


def test_sales_reach_a_table_once_and_their_totals_a_topic(terminal, eventually):  # noqa: F811
    dev, *lines = typed(PAGE)
    terminal.begin(f"{dev} --port 0")
    relay = eventually(lambda: Contexts.read().chosen(None))
    program = "".join(blocks(PAGE, "python")).replace("127.0.0.1:9641", relay.sync)
    (terminal.folder / "sales.py").write_text(program)

    sell, new_key, read, sell_more, read_more = lines

    def job():
        assert terminal.python("sales.py", output="spark").wait(600) == 0
        printed = (terminal.folder / "spark").read_text()
        (terminal.folder / "spark").unlink()
        return printed

    def in_order(line):
        return "".join(sorted(terminal.type(line).splitlines(keepends=True)))

    with ShownOutput(PAGE) as shown:
        shown.check(terminal.type(sell))
        terminal.type(new_key)
        shown.check(job())
        shown.check(in_order(read))
        terminal.type(sell_more)
        shown.check(job() + in_order(read_more))
    assert DeltaTable(terminal.folder / "sales").to_pyarrow_dataset().to_table().num_rows == 3


def test_the_readmes_orders_reach_a_table(terminal, eventually):  # noqa: F811
    terminal.begin("luxrelay dev --port 0")
    relay = eventually(lambda: Contexts.read().chosen(None))
    client, job = blocks("README.md", "python")
    (terminal.folder / "orders.py").write_text(client + job.replace("127.0.0.1:9641", relay.sync))

    assert terminal.python("orders.py", output="spark").wait(600) == 0
    assert DeltaTable(terminal.folder / "orders").to_pyarrow_dataset().to_table().num_rows == 3
