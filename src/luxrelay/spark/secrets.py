"""Removes secrets from text that Spark, Delta, Maven or an object store wrote, or a user mistyped.

Elsewhere a foreign exception is shown without its text (`luxrelay.base.foreign`). Here the text is
all that comes back from the JVM, and it names the constraint, file or setting at fault. So it is
shown without the secrets that this process knows, and without whatever has the form of one. Filter
before cutting a text: a part of a secret is not recognised.
"""

import os
import re
from collections.abc import Mapping
from typing import Final
from urllib.parse import quote

from luxrelay.spark.aws import profile_keys
from luxrelay.spark.secret_forms import SENSITIVE_NAME, without_secret_forms

_VARIABLE: Final = re.compile(rf"(?:{SENSITIVE_NAME})(?!.*_(?:FILE|PATH|DIR)$)", re.IGNORECASE)
_SECRET_MIN: Final = 8
"""A shorter value is no real key, and hiding it would garble the text."""


def without_secrets(text: str, environ: Mapping[str, str] = os.environ) -> str:
    """Return a text without keys, tokens, passwords and the credentials and queries of URLs."""
    known = [value for name, value in environ.items() if _VARIABLE.search(name)]
    for secret in sorted([*known, *profile_keys(environ)], key=len, reverse=True):
        if len(secret) >= _SECRET_MIN:
            encoded = quote(secret, safe="", errors="replace")
            text = text.replace(secret, "…").replace(encoded, "…")
    return without_secret_forms(text)
