"""The settings of ``[provider]``."""

from dataclasses import dataclass, field
from pathlib import Path

from luxrelay.base.settings.checks import list_of, match
from luxrelay.base.settings.field import SECONDS, setting
from luxrelay.base.settings.units import DAY_MS, MINUTE_MS


@dataclass(frozen=True, slots=True, kw_only=True)
class ProviderConfig:
    """Which provider a relay asks, and what it charges."""

    entry_point: str = setting(
        "",
        key="provider.entry_point",
        check=match(r"|[\w.-]+|[\w.]+:[\w.]+", "an entry point's name, or 'module:factory'"),
    )
    """Python code that answers for token gates, named writers and fee kinds 2 to 4: the name of an
    entry point in the group `luxrelay.providers`, or `module:factory`. Without one, messages that
    need it are ignored."""
    options: tuple[str, ...] = setting(
        (), key="provider.options", check=list_of(match(r"\w+=.*", "'name=value'"), 64)
    )
    """Keyword arguments of the factory, each as 'name=value'."""
    timeout_s: float = setting(
        5.0, key="provider.timeout_ms", unit="milliseconds", low=100, high=MINUTE_MS, scale=SECONDS
    )
    """Time after which a call to the provider counts as failed."""
    cache_s: float = setting(
        60.0, key="provider.cache_ms", unit="milliseconds", low=1000, high=DAY_MS, scale=SECONDS
    )
    """How long a positive answer admits new messages. One in use is refreshed in the background
    after half of this time."""
    calls_max: int = setting(8, key="provider.calls_max", unit="calls", low=1, high=64)
    """Maximum concurrent calls of each of the provider's methods."""
    price: int = setting(1, key="fees.price", unit="base units", low=1, high=2**63 - 1)
    """What one message takes from an on-chain payment or a voucher. Use one price on all relays."""
    stake_min: int = setting(1, key="fees.stake_min", unit="LUX", low=1)
    """Smallest stake that may publish."""
    folder: Path = field(default=Path(), compare=False)
    """The folder of the configuration file."""
