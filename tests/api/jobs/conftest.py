from collections.abc import Iterator

import pytest

from tests.api.jobs.helpers import subscriptions


@pytest.fixture(autouse=True)
def _subscriptions_outlive_their_nodes() -> Iterator[None]:
    yield
    subscriptions.clear()
