"""Reads a file of signed policies, for the relay and for commands that work without it."""

from pathlib import Path

from luxrelay.base.parsing.textfile import read_text
from luxrelay.bus.policies.policy_file import TEXT_BYTES_MAX, parse_policy_file
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.errors import ConfigError


def read_policy_file(path: Path) -> list[SignedPolicy]:
    """Return the documents of a policy file, in its order; signatures are not checked.

    Raises:
        ConfigError: the file cannot be read or a line is no document; says which line.

    """
    try:
        content = read_text(path, TEXT_BYTES_MAX)
    except OSError as error:
        raise ConfigError(
            f"cannot read the policy file: {error.strerror}",
            where=str(path),
            hint="give the path of a file that `luxrelay policy sign` made",
        ) from error
    return parse_policy_file(content, str(path))
