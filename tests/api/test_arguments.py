"""Early validation: names, endpoints, settings, and calls on a node that is not running."""

import asyncio
import copy
import pickle
import unicodedata
from collections.abc import Callable
from typing import Any, cast

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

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
    NodeId,
    NotSeenError,
    PayloadTooLargeError,
    SyncNode,
)
from crdtpubsub.names import check_channel, check_client, check_group, check_label, is_name
from tests.support import strategies
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, at_once, nodes
from tests.support.systems import needs_unix

CHECKS = [check_channel, check_client, check_group, check_label]


def fine(text: str) -> bool:
    """Check a name with an independent implementation of the rule."""
    try:
        size = len(text.encode("utf-8"))
    except UnicodeEncodeError:
        return False
    return 1 <= size <= 255 and not any(unicodedata.category(c) == "Cc" for c in text)


@pytest.mark.slow
@given(strategies.names)
def test_valid_names_are_accepted_everywhere(name: str) -> None:
    assert all(check(name) == name for check in CHECKS)


@given(st.text(st.characters(), max_size=300))
@example("")
@example("a" * 255)
@example("a" * 256)
@example("ä" * 128)
@example("tab\t")
@example("\x7f")
@example("\x85")
@example("\ud800")
@example("zero\u200bwidth")
@example("\x1b[31m")
def test_names_follow_one_rule(text: str) -> None:
    assert is_name(text) == fine(text)
    for check in CHECKS:
        if fine(text):
            assert check(text) == text
        else:
            with pytest.raises(InvalidNameError) as caught:
                check(text)
            assert len(str(caught.value)) < 300


@pytest.mark.parametrize("no_text", [None, 5, b"room", ["room"]])
def test_name_is_a_str(no_text: Any) -> None:
    for check in CHECKS:
        with pytest.raises(InvalidNameError, match=f"not {type(no_text).__name__}"):
            check(no_text)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"bind": "nonsense"}, "tcp://host:port"),
        ({"bind": "udp://127.0.0.1:7400"}, "tcp://host:port"),
        ({"bind": "tcp://"}, "tcp://host:port"),
        ({"bind": ""}, "tcp://host:port"),
        ({"bind": "tcp://::1:80"}, r"needs brackets, as in tcp://[::1]:7400"),
        ({"bind": "tcp://0.0.0.0:7400"}, "insecure=True"),
        ({"bind": "tcp://*:7400"}, "insecure=True"),
        ({"bind": "tcp://192.0.2.1:7400"}, "insecure=True"),
        ({"bind": "tcp://[::]:7400"}, "insecure=True"),
        ({"bind": "tcp://0.0.0.0:7400", "insecure": True}, "advertise"),
        ({"bind": "tcp://*:7400", "insecure": True}, "advertise"),
        ({"advertise": "nonsense"}, "advertise"),
        ({"advertise": "tcp://host"}, "advertise"),
        pytest.param(
            {"advertise": "tcp://host:*", "bind": "ipc://path"},
            "stands for the bound port",
            marks=needs_unix("ipc://"),
        ),
        ({"seeds": "tcp://127.0.0.1:7400"}, "seeds must be a list"),
        ({"bind": 7400}, "such as 'tcp://127.0.0.1:7400'"),
        ({"bind": b"tcp://127.0.0.1:7400"}, "must be a str"),
        ({"seeds": None}, "pass [] for no seeds"),
        ({"seeds": 7400}, "pass [] for no seeds"),
        ({"seeds": b"tcp://127.0.0.1:7400"}, "list of endpoints"),
        ({"seeds": ["nonsense"]}, "nonsense"),
        ({"seeds": ["tcp://127.0.0.1:0"]}, "each seed must be"),
        ({"seeds": ["tcp://127.0.0.1:99999"]}, "each seed must be"),
        ({"seeds": ["tcp://127.0.0.1:7400", 5]}, "each seed must be"),
    ],
)
def test_constructor_rejects_invalid_options(options: dict[str, Any], expected: str) -> None:
    with pytest.raises(ConfigError) as caught:
        Node(**options)
    assert expected in str(caught.value)


@pytest.mark.parametrize("options", [{"name": ""}, {"name": "a\nb"}, {"cluster": ""}])
def test_invalid_label_is_rejected(options: dict[str, Any]) -> None:
    with pytest.raises(InvalidNameError):
        Node(**options)


@pytest.mark.parametrize(
    "knobs",
    [
        {"probe_timeout_max_s": 0.6},
        {"probe_timeout_min_s": 0.0},
        {"suspicion_max_mult": 0.5},
        {"forget_after_s": 10.0},
        {"outbox_high_water_bytes": 2**30},
        {"frame_bytes": 2**30},
    ],
)
def test_contradictory_settings_are_rejected(knobs: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=next(iter(knobs))):
        Config(**knobs)


def test_calls_on_an_unstarted_node_raise() -> None:
    node = Node(name="asleep")
    assert (node.name, node.endpoint) == ("asleep", "")
    assert len(node.id) == 32
    assert "not started" in repr(node)
    member = Member("room", "c", NodeId("0" * 32))
    calls: list[Callable[[], object]] = [
        lambda: node.members("room"),
        lambda: node.members("room", include_down=True),
        lambda: node.local_members("room"),
        lambda: node.count("room"),
        node.channels,
        node.local_channels,
        node.peers,
        node.stats,
        node.client,
        lambda: node.subscribe("room"),
        lambda: node.publish_nowait("room", 1),
        lambda: at_once(node.publish("room", 1)),
        lambda: at_once(node.add_channel("room")),
        lambda: at_once(node.del_channel("room")),
        lambda: at_once(node.leave("room", member)),
        lambda: at_once(node.wait_for("room")),
        lambda: at_once(node.converged()),
    ]
    for call in calls:
        with pytest.raises(ClosedError, match="not started; use `async with Node"):
            call()
    at_once(node.close())


def test_errors_of_unstarted_and_closed_sync_nodes_give_advice() -> None:
    node = SyncNode()
    with pytest.raises(ClosedError, match=r"not started; use .* `with SyncNode\(\.\.\.\)`"):
        node.members("room")
    node.close()
    with pytest.raises(ClosedError, match="is closed and cannot be started again"):
        node.members("room")


def test_two_nodes_of_one_name_have_different_ids() -> None:
    assert Node(name="same").id != Node(name="same").id


def test_errors_also_inherit_from_builtin_errors() -> None:
    assert issubclass(ConfigError, CrdtPubSubError)
    assert issubclass(ConfigError, ValueError)
    assert issubclass(ClosedError, RuntimeError)


RAISED: tuple[CrdtPubSubError, ...] = (
    ClosedError("closed"),
    InvalidNameError(kind="channel", text="\n", complaint="it has controls"),
    BindError(endpoint="tcp://127.0.0.1:1", reason="taken"),
    DrainError(publications={"1": ("a", 2)}, waited_s=1.0),
    NotSeenError(missing={"1": ("a", "why")}, waited_s=None),
    PayloadTooLargeError(what="payload", size_bytes=2, limit_bytes=1),
)


@pytest.mark.parametrize("error", RAISED, ids=lambda error: type(error).__name__)
def test_errors_can_be_pickled(error: CrdtPubSubError) -> None:
    """An error that can be pickled but not unpickled makes `multiprocessing.Pool` hang."""
    error.add_note("in the worker")
    for there in (pickle.loads(pickle.dumps(error)), copy.copy(error)):
        assert type(there) is type(error)
        assert (str(there), there.args, vars(there)) == (str(error), error.args, vars(error))


@async_test
async def test_pickling_a_node_names_the_remedy() -> None:
    """Under `spawn` and `forkserver`, `multiprocessing` pickles the arguments of a process."""
    async with Node() as node, node.subscribe("room") as messages:
        for live in (node, messages):
            with pytest.raises(TypeError, match="create a node in that process"):
                pickle.dumps(live)


@async_test
async def test_stats_can_be_pickled_and_copied() -> None:
    async with Node() as node:
        stats = node.stats()
    there = pickle.loads(pickle.dumps(stats))
    assert there == stats == copy.deepcopy(stats)
    with pytest.raises(TypeError):
        there.counters["frames"] = 0


@async_test
async def test_name_instead_of_a_client_or_member_is_refused() -> None:
    """It raises a `ConfigError` that names the argument, not an `AttributeError` from inside."""
    async with nodes(1) as [node]:
        name: Any = "ann"
        for call in (
            node.join("room", name),
            node.leave("room", name),
            node.publish("room", 1, exclude=name),
        ):
            with pytest.raises(ConfigError, match="'ann'"):
                await call
        assert not node.channels()


async def handle_with(node: Node, handler: Any) -> None:
    async with node.subscribe("room") as messages:
        await messages.handle(handler)


WRONG_TYPES: list[tuple[str, Callable[[Any], Any], str]] = [
    ("confirm", lambda node: node.publish("room", 1, confirm="5"), "number of seconds"),
    ("confirm, none", lambda node: node.publish("room", 1, confirm=0), "number of seconds"),
    ("confirm, a bool", lambda node: node.publish("room", 1, confirm=True), "number of seconds"),
    ("headers", lambda node: node.publish("room", 1, headers=["a"]), "dict of str to str"),
    ("headers, empty", lambda node: node.publish("room", 1, headers=[]), "dict of str to str"),
    ("headers, a text", lambda node: node.publish("room", 1, headers="a"), "dict of str to str"),
    ("wait_for, timeout", lambda node: node.wait_for("room", timeout="x"), "number of seconds"),
    ("wait_for, count", lambda node: node.wait_for("room", "2"), "count must be an integer"),
    ("synced", lambda node: node.synced(timeout="x"), "number of seconds"),
    ("synced, a text", lambda node: node.synced(str(node.token())), "must be a Token"),
    ("after", lambda node: node.publish("room", 1, after=str(node.token())), "must be a Token"),
    ("converged", lambda node: node.converged(timeout=float("nan")), "number of seconds"),
    ("drain", lambda node: node.drain(timeout="x"), "number of seconds"),
    ("get", lambda node: node.client("g").get(timeout="x"), "number of seconds"),
    ("get_many", lambda node: node.client("m").get_many(0), "at least 1"),
    ("get_many, timeout", lambda node: node.client("n").get_many(timeout="x"), "number of seconds"),
    ("handle", lambda node: handle_with(node, None), "must be a function"),
    ("handle, async", lambda node: handle_with(node, node.join), "must be a function"),
    ("join", lambda node: node.client("j").join("room", timeout="x"), "number of seconds"),
    ("max_pending", lambda node: node.client(max_pending="5"), "an integer"),
    ("prefix", lambda node: node.channels(None), "must be a str"),
    ("local prefix", lambda node: node.local_channels(b"r"), "must be a str"),
    ("members", lambda node: node.members(b"room"), "not bytes"),
    ("members, None", lambda node: node.members(None), "not NoneType"),
    ("members, a list", lambda node: node.members(["room"]), "not list"),
    ("with those down", lambda node: node.members(5, include_down=True), "not int"),
    ("local members", lambda node: node.local_members(b"room"), "not bytes"),
    ("count", lambda node: node.count(b"room"), "not bytes"),
    ("publish", lambda node: node.publish(b"room", 1), "not bytes"),
    ("wait_for", lambda node: node.wait_for(None), "not NoneType"),
]


@async_test
async def test_arguments_of_the_wrong_type_are_refused() -> None:
    """Reads refuse them too, instead of returning no members."""
    async with nodes(1) as [node]:
        for what, call, expected in WRONG_TYPES:

            async def made(call: Callable[[Any], Any] = call) -> None:
                if asyncio.iscoroutine(result := call(node)):
                    await result

            with pytest.raises((ConfigError, InvalidNameError), match=expected) as caught:
                await made()
            assert len(str(caught.value)) < 300, what
        assert not node.channels()
        with pytest.raises(TimeoutError):
            await node.wait_for("room", timeout=0)
        assert (await node.publish("room", 1, headers={}, confirm=1)).members == 0


@async_test
async def test_converged_names_an_owner_with_too_many_members() -> None:
    async with nodes(2, config=Config(owner_members_max=2)) as [here, there]:
        clients = [there.client(f"c{n}") for n in range(3)]
        for client in clients[:2]:
            await client.join("room", wait="all", timeout=WAIT_S)
        await clients[2].join("room", wait=False)
        with pytest.raises(
            TimeoutError, match=r"not converged with n1 .* no more members of n1: .*max=2"
        ):
            await here.converged(timeout=0.3)
        with pytest.raises(TimeoutError, match=r"not converged with n0 .* of this node: .*max=2"):
            await there.converged(timeout=0.3)
        await clients[0].leave("room")
        await here.converged(timeout=WAIT_S)
        assert [member.id for member in here.members("room")] == ["c1", "c2"]


# U01 of Phoenix.PubSub
def test_unreadable_address_and_empty_name_are_refused() -> None:
    with pytest.raises(ConfigError, match="must be the result of"):
        Address.parse("nobody")
    with pytest.raises(CrdtPubSubError):
        Node(name="")


# A01 of Phoenix.PubSub
@async_test
async def test_node_has_a_name_and_an_id() -> None:
    async with Node(name="web-1") as node:
        assert (node.name, len(node.id), isinstance(node.id, str)) == ("web-1", 32, True)


def test_limits_beyond_the_wire_format_are_refused() -> None:
    """A payload that no frame can hold would end the I/O thread that has to send it."""
    for knob, value in [("payload_bytes_max", 16 * 1024 * 1024 + 1), ("meta_bytes_max", 4097)]:
        with pytest.raises(ValueError, match=knob):
            Config(**cast("Any", {knob: value}))
