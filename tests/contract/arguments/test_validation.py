"""A wrong argument raises an error that names the rule. Errors and values can be pickled."""

import copy
import pickle
from enum import Enum

import pytest
from hypothesis import given

from crdtpubsub import (
    Address,
    BindError,
    ClosedError,
    Config,
    ConfigError,
    DrainError,
    InvalidNameError,
    Node,
    NotSeenError,
    PayloadError,
    PayloadTooLargeError,
)
from crdtpubsub.errors import short_repr
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, nodes
from tests.support.payloads import repeated
from tests.support.strategies import plain_data

pytestmark = pytest.mark.net

BAGGAGE_BYTES_MAX = 256 * 1024


@pytest.mark.parametrize(
    "knobs",
    [
        {"probe_timeout_max_s": 0.6},
        {"probe_timeout_min_s": 0.0},
        {"suspicion_max_mult": 0.5},
        {"forget_after_s": 10.0},
        {"outbox_high_water_bytes": 2**30},
        {"frame_bytes": 2**30},
        # A payload that no frame can hold would end the I/O thread that has to send it.
        {"payload_bytes_max": 16 * 1024 * 1024 + 1},
        {"meta_bytes_max": 4097},
    ],
)
def test_impossible_settings_are_rejected(knobs):
    with pytest.raises(ConfigError, match=next(iter(knobs))):
        Config(**knobs)


# ---------------------------------------------------------------- calls


@async_test
async def test_headers_that_cannot_be_sent_are_rejected():
    async with Node() as node:
        for headers in (
            {"a": 1},
            {1: "a"},
            {"a": None},
            {"a": "x" * 4097},
            {"a": "ö" * 2049},
            {"x" * 4097: ""},
            {"baggage 2": "x" * 4097},
            {"baggage": "x" * (BAGGAGE_BYTES_MAX + 1)},
            {f"h{n}": "" for n in range(65)},
            {"a": "\ud800"},
        ):
            with pytest.raises(ConfigError, match="headers"):
                await node.publish("room", 1, headers=headers)


@pytest.mark.parametrize("name", ["baggage", "Baggage"])
@async_test
async def test_baggage_may_be_longer_than_other_headers(name):
    async with nodes(2) as (here, there), there.subscribe("room") as messages:
        for baggage in (
            ",".join(f"key{n}=value {n}" for n in range(480)),  # 8 kB, which W3C asks for at least
            ",".join(f"key{n}={'größe' * 40}" for n in range(100)),
            "x" * 4097,
            "," * BAGGAGE_BYTES_MAX,
            "",
        ):
            for headers in ({name: baggage}, {name: baggage, "größe": "1"}):
                await here.publish("room", 1, headers=headers)
                assert (await messages.get(timeout=WAIT_S)).headers == headers


@async_test
async def test_data_that_repeats_an_object_is_rejected_without_encoding_all_of_it():
    data = repeated()
    async with Node() as node, node.subscribe("room") as room:
        with pytest.raises(PayloadTooLargeError, match="payload is at least"):
            await node.publish("room", data)
        with pytest.raises(PayloadTooLargeError, match="payload is at least"):
            await node.request("room", data, timeout=WAIT_S)
        with pytest.raises(PayloadTooLargeError, match="metadata is at least"):
            await room.client.join("other", meta=data)
        with pytest.raises(ConfigError, match=r"headers must be a dict.*\[\[\["):
            await node.publish("room", 1, headers=data)


@async_test
async def test_subscription_that_could_not_join_leaves_its_name_free():
    async with Node() as node:
        with pytest.raises(PayloadError):
            await node.subscribe("room", id="s", meta=object())
        with pytest.raises(PayloadError):
            async with node.subscribe("room", id="s", meta=object()):
                pass
        assert node.count("room") == 0
        async with node.subscribe("room", id="s"):
            assert [m.id for m in node.members("room")] == ["s"]


@async_test
async def test_address_of_an_enum_id_has_its_value():
    role = Enum("Role", {"BILLING": "billing"}, type=str).BILLING
    async with Node() as node, node.client(role) as client:
        assert str(client.address) == f"billing@{node.id}"
        await node.send(Address.parse(str(client.address)), "hello")
        assert (await client.get(timeout=WAIT_S)).data == "hello"


# ---------------------------------------------------------------- errors and other values


@given(plain_data)
def test_start_of_a_value_is_that_of_its_repr(data):
    for value in (data, (data,), (data, ()), {1: data}):
        assert short_repr(value, 40) == repr(value)[:40]


RAISED = (
    ClosedError("closed"),
    InvalidNameError(kind="channel", text="\n", complaint="it has controls"),
    BindError(endpoint="tcp://127.0.0.1:1", reason="taken"),
    DrainError(publications={"1": ("a", 2)}, waited_s=1.0),
    NotSeenError(missing={"1": ("a", "why")}, waited_s=None),
    PayloadTooLargeError(what="payload", size_bytes=2, limit_bytes=1),
)


@pytest.mark.parametrize("error", RAISED, ids=lambda error: type(error).__name__)
def test_errors_can_be_pickled(error):
    """An error that can be pickled but not unpickled makes `multiprocessing.Pool` hang."""
    error.add_note("in the worker")
    for there in (pickle.loads(pickle.dumps(error)), copy.copy(error)):
        assert type(there) is type(error)
        assert (str(there), there.args, vars(there)) == (str(error), error.args, vars(error))


@async_test
async def test_stats_can_be_pickled_and_copied():
    async with Node() as node:
        stats = node.stats()
    there = pickle.loads(pickle.dumps(stats))
    assert there == stats == copy.deepcopy(stats)
    with pytest.raises(TypeError):
        there.counters["frames"] = 0


@async_test
async def test_pickling_a_node_names_the_remedy():
    """Under `spawn` and `forkserver`, `multiprocessing` pickles the arguments of a process."""
    async with Node() as node, node.subscribe("room") as messages:
        for live in (node, messages):
            with pytest.raises(TypeError, match="create a node in that process"):
                pickle.dumps(live)
