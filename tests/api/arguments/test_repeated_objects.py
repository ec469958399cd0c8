"""Every call refuses data that repeats an object, without encoding or printing all of it."""

import pytest
from hypothesis import given

from crdtpubsub import ConfigError, Node, PayloadTooLargeError
from crdtpubsub.errors import short_repr
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S
from tests.support.payloads import repeated
from tests.support.strategies import plain_data


@pytest.mark.net
@async_test
async def test_messages_and_metadata() -> None:
    data = repeated()
    async with Node() as node, node.subscribe("room") as room:
        with pytest.raises(PayloadTooLargeError, match="payload is at least"):
            await node.publish("room", data)
        with pytest.raises(PayloadTooLargeError, match="payload is at least"):
            await node.request("room", data, timeout=WAIT_S)
        with pytest.raises(PayloadTooLargeError, match="metadata is at least"):
            await room.client.join("other", meta=data)
        with pytest.raises(ConfigError, match=r"headers must be a dict.*\[\[\["):
            await node.publish("room", 1, headers=data)  # type: ignore[arg-type]


def test_error_prints_only_the_start_of_a_value() -> None:
    printed: list[object] = []

    class Item:
        def __repr__(self) -> str:
            printed.append(self)
            return "item"

    assert short_repr({"a": ([Item()] * 100_000,)}, 18) == "{'a': ([item, item"
    assert len(printed) < 1000


@given(plain_data)
def test_start_of_a_value_is_that_of_its_repr(data: object) -> None:
    for value in (data, (data,), (data, ()), {1: data}):
        assert short_repr(value, 40) == repr(value)[:40]
