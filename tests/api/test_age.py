"""Message age, and expiry by the reader's limit or by the message's own limit."""

import pytest

from crdtpubsub import ConfigError, SyncNode
from tests.support.nodes import WAIT_S

pytestmark = pytest.mark.net


def test_limits_in_blocking_code() -> None:
    with SyncNode() as node, node.subscribe("room", max_age_s=60) as room:
        node.publish("room", 1, max_age_s=60)
        node.send(node.members("room")[0], 2, max_age_s=60)
        assert [room.get(timeout=WAIT_S).data for _ in range(2)] == [1, 2]
        for call in (
            lambda: node.client(max_age_s=0),
            lambda: node.publish("room", 1, max_age_s=-1),
            lambda: node.publish("room", 1, max_age_s=True, confirm=1),
            lambda: node.send(node.members("room")[0], 1, max_age_s=float("nan")),
        ):
            with pytest.raises(ConfigError, match="max_age_s must be a positive number"):
                call()
