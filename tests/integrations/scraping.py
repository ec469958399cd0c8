"""Reading metrics as Prometheus does."""

import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any

import pytest

Samples = dict[tuple[str, tuple[tuple[str, str], ...]], float]


def collectors() -> Any:
    """The module, where its extra is installed: in CI it is."""
    pytest.importorskip("prometheus_client")
    return import_module("crdtpubsub.metrics")


@contextmanager
def scraped(*collectors: object) -> Iterator[Any]:
    """Serve a registry over HTTP; scrapes give (name, labels) -> value."""
    exposition = pytest.importorskip("prometheus_client.exposition")
    from prometheus_client.parser import text_string_to_metric_families  # noqa: PLC0415
    from prometheus_client.registry import CollectorRegistry  # noqa: PLC0415

    registry = CollectorRegistry()
    for collector in collectors:
        registry.register(collector)
    server, thread = exposition.start_http_server(0, addr="127.0.0.1", registry=registry)

    def scrape() -> Samples:
        url = f"http://127.0.0.1:{server.server_port}/metrics"
        with urllib.request.urlopen(url, timeout=20) as answer:
            text = answer.read().decode()
        families = list(text_string_to_metric_families(text))
        assert all(family.documentation.endswith(".") for family in families)
        return {
            (sample.name, tuple(sorted(sample.labels.items()))): sample.value
            for family in families
            for sample in family.samples
        }

    try:
        yield scrape
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
