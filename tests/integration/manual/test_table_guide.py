"""The guide to tables works as typed."""

import json

import pytest
from forked import run_command
from relay_pages import now_ms

from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import DataFolder

from .test_docs_commands import blocks, typed

pytestmark = pytest.mark.slow
PAGE = "docs/how-to/keep-the-latest.md"


def test_the_program_and_the_commands_read_the_table(new_node, capsys):
    (setting,), (program,) = blocks(PAGE, "toml"), blocks(PAGE, "python")
    node = new_node("relay")
    node.sections["gateway"] = {"listen": "127.0.0.1:0"}
    node.tables = setting
    DataFolder(node.folder / "data").identity()
    token, _ = TokenFile(node.folder / "data", 10).new("app", ("read", "publish"), now_ms())
    (node.folder / "token").write_text(token)
    gateway = node.start().gateway

    exec(program.replace("Client()", f"Client({gateway!r}, {token!r})"), {})  # noqa: S102  our own page
    printed = capsys.readouterr().out.splitlines()
    assert printed[:2] == ["delivered", "1 delivered"]
    assert sorted(printed[2:]) == ["crate-17 None", "crate-18 booked"]

    access = "--gateway", gateway, "--token-file", str(node.folder / "token")
    whole, one = ([*line.split()[1:], *access] for line in typed(PAGE))
    assert run_command(*whole).stdout == "crate-18\tbooked\n"
    assert run_command(*one).stdout == "booked\n"
    assert json.loads(run_command(*whole, "--json").stdout)["key"] == "crate-18"
    absent = run_command(*[each.replace("crate-18", "crate-17") for each in one])
    assert (absent.returncode, absent.stdout) == (1, "")
