"""Calls a provider's method with the message's time if the method takes it."""

import inspect
from annotationlib import Format
from collections.abc import Callable


class Dated:
    """One method, which gets ``at_ms`` if it has that parameter or ``**`` takes it."""

    def __init__(self, method: Callable[..., object]) -> None:
        self._method = method
        try:
            # As text, because a provider may annotate with names that only its type checker has.
            parameters = inspect.signature(method, annotation_format=Format.STRING).parameters
        except TypeError, ValueError:  # native code need not have a signature
            self._declared = self._takes = False
        else:
            self._declared = "at_ms" in parameters
            self._takes = self._declared or any(
                x.kind is x.VAR_KEYWORD for x in parameters.values()
            )

    def __call__(self, arguments: tuple[object, ...], at_ms: int) -> object:
        """Call the method, with the time if it takes one."""
        if self._takes:
            try:
                return self._method(*arguments, at_ms=at_ms)
            except TypeError as error:
                # A decorator may pass its keywords on to a method that was written without it.
                if self._declared or "keyword argument" not in str(error):
                    raise
                self._takes = False
        return self._method(*arguments)
