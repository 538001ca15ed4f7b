"""Recognises secrets in a text by their form alone. Pure.

Does no I/O.
"""

import re
from typing import Final

SENSITIVE_NAME: Final = (
    r"token|secret|passw(?:or)?d|passphrase|credential|signature|(?:access|api|account).?key"
)
"""A regular expression for the names under which secrets are given."""
_FORMS: Final = tuple(
    (re.compile(form, re.IGNORECASE), hidden)
    for form, hidden in (
        # A password may contain a slash, as AWS keys do.
        (r"://(?:[^\s/@:]{0,256}:[^\s@]{0,256}|[^\s/@]{1,256})@", "://…@"),
        (r"(?<![^\s'\",=])[^\s'\",=:/@]{1,256}:(?!//)[^\s,@]{1,256}@", "…@"),
        (r"(https?://[^\s?]{1,2048})\?[^\s'\"]+", r"\1?…"),
        (r"\b(Bearer|Basic) [\w.~+/=-]{8,}", r"\1 …"),
        (r"\beyJ[\w-]{8,}\.[\w.-]+", "…"),
        (r"\b(?-i:A[KS]IA[0-9A-Z]{16})\b", "…"),
        (rf"((?:{SENSITIVE_NAME})(?:[._-]?(?:key|id))?s?(?:=|['\"]: ?)['\"]?)[^\s'\",;&]+", r"\1…"),
        # Parts of a request that S3 repeats in an error.
        (r"<(Token-\d+|CanonicalRequest\w*|SignatureProvided|AWSAccessKeyId)>[^<]*", r"<\1>…"),
    )
)


def without_secret_forms(text: str) -> str:
    """Return a text without what looks like a key, token, password or credential in a URL."""
    for form, hidden in _FORMS:
        text = form.sub(hidden, text)
    return text
