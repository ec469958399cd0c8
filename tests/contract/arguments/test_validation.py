"""A wrong argument raises an error that names the rule. Errors and values can be pickled."""

import asyncio
import copy
import pickle
from datetime import UTC, datetime
from enum import Enum
from importlib.metadata import version

import pytest
from hypothesis import given

import crdtpubsub
from crdtpubsub import (
    Address,
    BindError,
    ClosedError,
    Config,
    ConfigError,
    CrdtPubSubError,
    DrainError,
    InvalidNameError,
    Member,
    Node,
    NotSeenError,
    PayloadError,
    PayloadTooLargeError,
    SyncClient,
    SyncNode,
    SyncSubscription,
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


async def handle_with(node, handler):
    async with node.subscribe("room") as messages:
        await messages.handle(handler)


WRONG_TYPES = [
    (lambda node: node.publish("room", 1, confirm="5"), "number of seconds"),
    (lambda node: node.publish("room", 1, confirm=0), "number of seconds"),
    (lambda node: node.publish("room", 1, confirm=True), "number of seconds"),
    (lambda node: node.publish("room", 1, headers=[]), "dict of str to str"),
    (lambda node: node.publish("room", 1, after=str(node.token())), "must be a Token"),
    (lambda node: node.publish("room", 1, exclude="ann"), "'ann'"),
    (lambda node: node.publish(b"room", 1), "not bytes"),
    (lambda node: node.request([], 1, timeout=5), "must be a Member, a channel name or an Address"),
    (lambda node: node.send([], 1), "to must be a Member or an Address"),
    (lambda node: node.join("room", "ann"), "'ann'"),
    (lambda node: node.leave("room", "ann"), "'ann'"),
    (lambda node: node.wait_for("room", timeout="x"), "number of seconds"),
    (lambda node: node.wait_for("room", "2"), "count must be an integer"),
    (lambda node: node.synced(str(node.token())), "must be a Token"),
    (lambda node: node.converged(timeout=float("nan")), "number of seconds"),
    (lambda node: node.drain(timeout=None), "number of seconds"),
    (lambda node: node.client().get_many(0), "at least 1"),
    (lambda node: node.client(max_pending="5"), "an integer"),
    (lambda node: handle_with(node, None), "must be a function"),
    (lambda node: handle_with(node, node.join), "must be a function"),
    (lambda node: node.channels(None), "must be a str"),
    (lambda node: node.local_channels(b"r"), "must be a str"),
    (lambda node: node.members(["room"]), "not list"),
    (lambda node: node.members(5, include_down=True), "not int"),
    (lambda node: node.local_members(b"room"), "not bytes"),
    (lambda node: node.count(b"room"), "not bytes"),
    (lambda _: Address.parse("nobody"), "must be the result of"),  # U01 of Phoenix.PubSub
]


@async_test
async def test_argument_of_the_wrong_type_is_rejected_and_changes_nothing():
    """Reads reject it too, instead of returning no members."""

    async def make(call):
        if asyncio.iscoroutine(result := call(node)):
            await result

    async with Node() as node:
        for call, expected in WRONG_TYPES:
            with pytest.raises((ConfigError, InvalidNameError), match=expected) as caught:
                await make(call)
            assert len(str(caught.value)) < 300
        assert not node.channels()
        assert not node.draining
        with pytest.raises(TimeoutError):
            await node.wait_for("room", timeout=0)
        assert (await node.publish("room", 1, headers={}, confirm=1)).members == 0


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
async def test_metadata_for_an_unlisted_member_names_the_cause():
    async with Node() as node, node.client("c") as client:
        await client.join("room", visible=False)
        with pytest.raises(ConfigError, match="joined 'room' with visible=False"):
            await client.update("room", meta=1)
        with pytest.raises(ConfigError, match="not a member of 'hall'"):
            await client.update("hall", meta=1)


@async_test
async def test_address_of_an_enum_id_has_its_value():
    role = Enum("Role", {"BILLING": "billing"}, type=str).BILLING
    async with Node() as node, node.client(role) as client:
        assert str(client.address) == f"billing@{node.id}"
        await node.send(Address.parse(str(client.address)), "hello")
        assert (await client.get(timeout=WAIT_S)).data == "hello"


@async_test
async def test_error_for_a_datetime_names_the_standard_codec():
    async with Node() as node:
        with pytest.raises(PayloadError, match=r"Codec\.standard\(\)"):
            await node.publish("room", {"at": datetime.now(UTC)})


# ---------------------------------------------------------------- errors and other values


def test_error_prints_only_the_start_of_a_value():
    printed = []

    class Item:
        def __repr__(self):
            printed.append(self)
            return "item"

    assert short_repr({"a": ([Item()] * 100_000,)}, 18) == "{'a': ([item, item"
    assert len(printed) < 1000


@given(plain_data)
def test_start_of_a_value_is_that_of_its_repr(data):
    for value in (data, (data,), (data, ()), {1: data}):
        assert short_repr(value, 40) == repr(value)[:40]


def test_errors_also_inherit_from_builtin_errors():
    assert issubclass(ConfigError, CrdtPubSubError)
    assert issubclass(ConfigError, ValueError)
    assert issubclass(ClosedError, RuntimeError)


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
async def test_pickling_a_node_names_the_remedy():
    """Under `spawn` and `forkserver`, `multiprocessing` pickles the arguments of a process."""
    async with Node() as node, node.subscribe("room") as messages:
        for live in (node, messages):
            with pytest.raises(TypeError, match="create a node in that process"):
                pickle.dumps(live)


@async_test
async def test_stats_can_be_pickled_and_copied():
    async with Node() as node:
        stats = node.stats()
    there = pickle.loads(pickle.dumps(stats))
    assert there == stats == copy.deepcopy(stats)
    with pytest.raises(TypeError):
        there.counters["frames"] = 0


def test_members_that_differ_in_their_metadata_print_differently():
    with SyncNode() as node, node.subscribe("svc", id="ann") as subscription:
        beginning = f"Member(channel='svc', id='ann', node='{node.id}', down=False, group=''"
        assert repr(node.members("svc")[0]) == beginning + ")"
        subscription.client.update("svc", meta={"load": 1})
        assert repr(node.members("svc")[0]) == beginning + ", meta={'load': 1})"


def test_member_with_unreadable_metadata_prints_its_bytes():
    assert repr(Member("svc", "ann", "0" * 32, b"\xc1")).endswith(r", packed_meta=b'\xc1')")


@pytest.mark.parametrize("cls", [SyncClient, SyncSubscription])
def test_help_of_a_blocking_handler_speaks_of_threads(cls):
    assert "calling thread" in cls.handle.__doc__
    assert "event loop" not in cls.handle.__doc__


def test_version_is_that_of_the_distribution():
    assert crdtpubsub.__version__ == version("crdtpubsub")
