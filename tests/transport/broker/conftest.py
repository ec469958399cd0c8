"""A node needs a cluster name for any broker, also for a fake or unreachable one."""

import pytest


@pytest.fixture(autouse=True)
def _named_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CRDTPUBSUB_CLUSTER", "default")
