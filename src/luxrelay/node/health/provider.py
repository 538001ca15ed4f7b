"""What an operator sees of the provider."""

from collections.abc import Iterator

from luxrelay.node.core.provider.checks import ProviderChecks
from luxrelay.node.health.problems import Problem
from luxrelay.node.metrics.families import Families, counter_family, gauge_family


def provider_problems(provider: ProviderChecks) -> Iterator[Problem]:
    """Yield a warning while calls fail."""
    failures = [
        f"{name}: {why}" for name, each in provider.lookups.items() if (why := each.failure())
    ]
    if failures:
        yield Problem(
            "provider",
            f"the provider is failing, so messages that need it wait ({'; '.join(failures)})",
            "check the chain or directory behind it, and provider.timeout_ms",
            # Relays often share one source, whose outage must not take all topics out of service.
            failing=False,
        )


def provider_metrics(provider: ProviderChecks | None, held: int) -> Families:
    """Yield the current value of each metric."""
    lookups = {} if provider is None else provider.lookups
    yield counter_family(
        "luxrelay_provider_calls",
        "Questions to the provider, by outcome: yes, no, error, timeout, or dropped from a full "
        "queue.",
        {(name, end): n for name, each in lookups.items() for end, n in each.outcomes().items()},
        "method",
        "outcome",
    )
    yield gauge_family(
        "luxrelay_provider_held_messages", "Gossiped messages that wait for the provider.", held
    )
