"""What the user of this environment has to type to add an extra."""

from __future__ import annotations


def install_command(requirement: str) -> str:
    """Return the command that installs a requirement.

    Where uv has overridden libp2p's pin of fastecdsa, only uv in the clone keeps the override. Any
    other install would go back to the pin, which needs a compiler.
    """
    from importlib import metadata  # noqa: PLC0415  slow, and needed only for an error

    try:
        exact = f"fastecdsa=={metadata.version('fastecdsa')}"
        is_overridden = not any(
            each.startswith(exact) for each in metadata.requires("libp2p") or ()
        )
    except metadata.PackageNotFoundError:
        is_overridden = False
    return f"{'in the clone: uv ' * is_overridden}pip install '{requirement}'"
