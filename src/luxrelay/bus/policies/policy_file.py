"""Parses the text of a policy file: a signed document in hex on each line, and comments."""

from typing import Final

from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus.policies.registry import RegistryConfig
from luxrelay.bus.policies.signed_policy import MAX_DOCUMENT_BYTES, SignedPolicy
from luxrelay.errors import ConfigError, PolicyError

DOCUMENTS_MAX: Final = RegistryConfig().history_max
TEXT_BYTES_MAX: Final = DOCUMENTS_MAX * (2 * MAX_DOCUMENT_BYTES + 4)


def parse_policy_file(content: str, name: str) -> list[SignedPolicy]:
    """Return the documents, unverified; a `ConfigError` gives ``name`` and the line."""
    documents = []
    for number, line in enumerate(content.split("\n"), start=1):
        text = line.strip()
        if not text or text.startswith("#"):
            continue
        if not text.isascii():
            raise ConfigError("the line is not ASCII", where=f"{name}:{number}")
        try:
            documents.append(SignedPolicy.decode(from_hex(text)))
        except ValueError as error:
            raise ConfigError("not hex digits in pairs", where=f"{name}:{number}") from error
        except PolicyError as error:
            raise ConfigError(error.what, where=f"{name}:{number}", hint=error.where) from error
        if len(documents) > DOCUMENTS_MAX:
            raise ConfigError(f"more than {DOCUMENTS_MAX} documents", where=f"{name}:{number}")
    if not documents:
        raise ConfigError("the policy file holds no document", where=name)
    return documents
