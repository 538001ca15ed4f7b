"""archive register: the archive's tables in a Spark catalog."""

import argparse
from pathlib import Path

from luxrelay.cli.archive.arguments import add_action, open_session
from luxrelay.cli.options.arguments import SubParsers
from luxrelay.cli.process.output import print_json


def register_catalog(actions: SubParsers) -> None:
    """Add the command."""
    parser = add_action(
        actions,
        "register",
        "register the archive's tables in a Spark catalog",
        " --schema luxrelay",
        _register,
    )
    parser.add_argument(
        "--schema",
        default="luxrelay",
        metavar="NAME",
        help="schema of the tables, or CATALOG.NAME; created if missing (default %(default)s)",
    )
    form = parser.add_mutually_exclusive_group()
    form.add_argument(
        "--print-sql", action="store_true", help="only print the statements; needs no Java"
    )
    form.add_argument("--json", action="store_true", help="print JSON")


def _register(arguments: argparse.Namespace) -> int:
    from luxrelay.archive.query.catalog import register_tables, registration  # noqa: PLC0415  with the extra only
    from luxrelay.archive.session import _starts_own_jvm  # noqa: PLC0415  as above

    statements = registration(arguments.out, arguments.schema)  # mistakes before Spark starts
    if arguments.print_sql:
        print("".join(f"{each};\n" for each in statements.values()), end="")
        return 0
    if _starts_own_jvm(arguments.master):
        # What spark-sql uses; our session's own catalog would end with the process.
        lasting = (
            "spark.sql.catalogImplementation=hive",
            f"spark.sql.warehouse.dir={Path('spark-warehouse').absolute()}",
        )
        arguments.spark = [*lasting, *arguments.spark]
    with open_session(arguments) as session:
        names = register_tables(session.spark, arguments.out, schema=arguments.schema)
    if arguments.json:
        print_json({"registered": names})
    else:
        print("\n".join(names))
    return 0
