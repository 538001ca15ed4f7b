"""Optional OpenTelemetry traces of ingest.

Each commit, whether published, gossiped or from history, gets one span with the number of its
messages and of those accepted. A span of a small batch also lists the message ids. The library
exports spans by OTLP over HTTP, from a bounded queue in its own thread.

Source: docs/how-to/monitor.md.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

from luxrelay.base.os.installation import install_command
from luxrelay.bus import MsgHeader
from luxrelay.errors import ConfigError

IDS_MAX: Final = 16
"""Most message ids that one span names."""


class Traces:
    """Spans of ingested batches; without a tracer nothing is done."""

    def __init__(self, provider: Any = None) -> None:
        """Take an OpenTelemetry tracer provider, or None for no traces."""
        self._provider = provider
        self.on = provider is not None
        """Whether anything is recorded."""
        self._tracer = None if provider is None else provider.get_tracer("luxrelay")

    @contextmanager
    def batch(
        self, origin: str, headers: Sequence[MsgHeader], began_ns: int | None = None
    ) -> Iterator[dict[str, int]]:
        """Record one batch, from ``began_ns`` or now; the caller sets ``accepted`` in the dict."""
        counts: dict[str, int] = {}
        if self._tracer is None:
            yield counts
            return
        with self._tracer.start_as_current_span(f"luxrelay.{origin}", start_time=began_ns) as span:
            span.set_attribute("luxrelay.messages", len(headers))
            if len(headers) <= IDS_MAX:
                ids = [header.message_id.hex() for header in headers]
                span.set_attribute("luxrelay.message_ids", ids)
            yield counts
            for name, count in counts.items():
                span.set_attribute(f"luxrelay.{name}", count)

    def close(self) -> None:
        """Export what is left, and end."""
        if self._provider is not None:
            self._provider.shutdown()


def open_traces(endpoint: str, node: str, version: str) -> Traces:
    """Return traces that go to an OTLP endpoint; none when it is empty.

    Raises:
        ConfigError: the extra is not installed.

    """
    if not endpoint:
        return Traces()
    try:
        from opentelemetry.exporter.otlp.proto.http.trace_exporter import (  # noqa: PLC0415
            OTLPSpanExporter,
        )
        from opentelemetry.sdk.resources import Resource  # noqa: PLC0415  an extra
        from opentelemetry.sdk.trace import TracerProvider  # noqa: PLC0415  an extra
        from opentelemetry.sdk.trace.export import BatchSpanProcessor  # noqa: PLC0415
    except ImportError as error:
        raise ConfigError(
            "traces need an extra that is not installed",
            where="[node] traces",
            hint=install_command("luxrelay[traces]"),
        ) from error
    attributes = {
        "service.name": "luxrelay",
        "service.instance.id": node,
        "service.version": version,
    }
    provider = TracerProvider(resource=Resource.create(attributes))
    exporter = OTLPSpanExporter(endpoint=endpoint.rstrip("/") + "/v1/traces")
    provider.add_span_processor(BatchSpanProcessor(exporter))
    return Traces(provider)
