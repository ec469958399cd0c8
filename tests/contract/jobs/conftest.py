import pytest

from tests.contract.jobs.helpers import subscriptions
from tests.support.clocks import age  # noqa: F401


@pytest.fixture(autouse=True)
def _subscriptions_outlive_their_nodes():
    yield
    subscriptions.clear()
