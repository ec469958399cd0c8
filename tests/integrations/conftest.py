"""Fixtures that the tests of several integrations share."""

from collections import defaultdict

import pytest

from crdtpubsub._runtime.reports.throttle import Throttle


@pytest.fixture
def fresh_throttles(monkeypatch):
    """Let a module log a warning although an earlier test has just caused the same one."""
    fresh, allows = defaultdict(Throttle), Throttle.allows
    monkeypatch.setattr(Throttle, "allows", lambda old, *arguments: allows(fresh[old], *arguments))
