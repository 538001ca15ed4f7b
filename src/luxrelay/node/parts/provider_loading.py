"""Loads the provider that a configuration names."""

import inspect
import threading
from annotationlib import Format
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from typing import TYPE_CHECKING, Final, cast

from luxrelay.base.foreign import describe_at
from luxrelay.base.parsing.text import clean
from luxrelay.errors import ConfigError
from luxrelay.node.core.provider.config import ProviderConfig

if TYPE_CHECKING:
    from luxrelay.bus import Provider
    from luxrelay.node.core.provider.checks import ProviderChecks

GROUP: Final = "luxrelay.providers"
LOAD_TIMEOUT_S: Final = 30.0


def load_provider(
    config: ProviderConfig, where: str = "[provider] entry_point"
) -> ProviderChecks | None:
    """Import and construct the provider, if there is one; blocks.

    Raises:
        ConfigError: it is not installed, fails, hangs, or has none of a provider's methods.

    """
    if not config.entry_point:
        return None
    loaded: Future[ProviderChecks] = Future()

    def load() -> None:
        try:
            loaded.set_result(_load(config))
        except BaseException as error:  # noqa: BLE001 - foreign code, which may even call sys.exit
            loaded.set_exception(error)

    # A daemon, so that a factory that hangs does not keep the process from ending.
    threading.Thread(target=load, name="provider", daemon=True).start()
    if not wait([loaded], LOAD_TIMEOUT_S).done:
        why = f"it did not return within {LOAD_TIMEOUT_S:g} s"
    elif (error := loaded.exception()) is not None:
        why = clean(error.what if isinstance(error, ConfigError) else describe_at(error))
    else:
        return loaded.result()
    raise ConfigError(
        f"cannot load the provider {config.entry_point}: {why}",
        where=where,
        hint="install it in the relay's environment or add its folder to PYTHONPATH, and check "
        "provider.options",
    )


def _load(config: ProviderConfig) -> ProviderChecks:
    from luxrelay.node.core.provider.checks import METHODS, ProviderChecks  # noqa: PLC0415 - gRPC

    options = dict(each.split("=", 1) for each in config.options)
    factory = _factory(config.entry_point)
    try:
        with suppress(ValueError):  # it has no signature
            inspect.signature(factory, annotation_format=Format.STRING).bind(
                config.folder, **options
            )
    except TypeError as error:  # its text has names of parameters, and no values
        raise ConfigError(f"provider.options do not fit: {error}") from None
    checks = ProviderChecks(factory(config.folder, **options), config)
    if not checks.lookups:
        raise ConfigError(f"it has none of the methods {', '.join(METHODS)}")
    return checks


def _factory(name: str) -> Callable[..., Provider]:
    from importlib.metadata import EntryPoint, entry_points  # noqa: PLC0415 - slow to import

    if ":" in name:
        found = EntryPoint(name, name, GROUP)
    elif name in (installed := entry_points(group=GROUP)).names:
        found = installed[name]
    else:
        names = ", ".join(sorted(installed.names)) or "none"
        raise ConfigError(f"no such entry point in the group {GROUP}; installed: {names}")
    return cast("Callable[..., Provider]", found.load())
