"""What the user of this environment has to type to add an extra."""

from typing import Final

_WITH_NODE: Final = frozenset({"archive", "connect", "dev", "node", "plots", "traces"})
"""The extras that include ``node``."""


def install_command(requirement: str) -> str:
    """Return the command that installs a requirement.

    The extra ``node`` needs overrides of libp2p's requirements. pip has none, and uv finds them in
    the clone's pyproject.toml.
    """
    from shutil import which  # noqa: PLC0415  needed only for an error

    extras = requirement.partition("[")[2].removesuffix("]")
    if _WITH_NODE.isdisjoint(extras.split(",")):
        return f"pip install '{requirement}'"
    # An environment that uv has made has no pip.
    get_uv = "" if which("uv") else "pip install uv && "
    return f"in the clone: {get_uv}uv pip install -c constraints.txt '.[{extras}]'"
