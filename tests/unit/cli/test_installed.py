"""What a command says to install."""

import json
import sys

import pytest

from luxrelay.base.os.installation import install_command
from luxrelay.cli import installed
from luxrelay.cli.main import main


@pytest.fixture(params=[{"rocksdict"}, {"rocksdict", "libp2p"}], ids=["node", "base"])
def python_3_15(request, monkeypatch):
    """There the extra ``node`` installs all but rocksdict."""
    monkeypatch.setattr(installed, "has_package", lambda name: name not in request.param)
    monkeypatch.setattr(installed, "sys", type("Sys", (), {"version_info": (3, 15, 0)}))


@pytest.mark.usefixtures("python_3_15")
@pytest.mark.parametrize("command", ["dev", "node", "store"])
def test_a_relays_command_names_its_python(command, capsys):
    assert main([command]) == 1

    (told,) = capsys.readouterr().err.splitlines()
    assert "needs Python 3.14" in told


@pytest.mark.usefixtures("python_3_15")
def test_a_late_import_of_rocksdict_names_it_too():
    error = ModuleNotFoundError(name="rocksdict")

    assert installed.requirement_of(error, "archive") == "Python 3.14"


@pytest.mark.usefixtures("python_3_15")
def test_the_doctor_does_not_advise_an_extra_that_would_not_help(capsys, monkeypatch):
    monkeypatch.setitem(sys.modules, "pyspark", None)  # or it would start Java
    assert main(["doctor", "--json"]) == 0

    (found,) = (x for x in json.loads(capsys.readouterr().out) if "only a relay" in x["found"])
    assert (found["check"], found["state"]) == ("Python 3.14", "note")
    assert "python3.14" in found["remedy"]


@pytest.mark.parametrize(
    ("requirement", "uv", "command"),
    [
        (
            "luxrelay[node]",
            None,
            "in the clone: pip install uv && uv pip install -c constraints.txt '.[node]'",
        ),
        (
            "luxrelay[kzg,plots]",
            "/bin/uv",
            "in the clone: uv pip install -c constraints.txt '.[kzg,plots]'",
        ),
        ("luxrelay[delta]", None, "pip install 'luxrelay[delta]'"),
        ("pyspark", None, "pip install 'pyspark'"),
    ],
)
def test_only_uv_installs_the_relay(monkeypatch, requirement, uv, command):
    monkeypatch.setattr("shutil.which", lambda _: uv)

    assert install_command(requirement) == command
