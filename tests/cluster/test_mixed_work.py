"""Confirmed messages, jobs, requests, keys and elections between a release and this code."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Final

import pytest

from tests.cluster.test_upgrade import Worker
from tests.support.nodes import wait_until
from tests.support.ports import free_port
from tests.support.releases import RELEASES, RELEASES_0_1, ROOT, unpack_release

pytestmark = pytest.mark.net

PROGRAM: Final = """
import json, sys
from contextlib import ExitStack
import crdtpubsub
from crdtpubsub import *

def join(channel, **options):
    clients[channel] = node.client(f"{name}-{channel}", max_pending=100)
    clients[channel].join(channel, **options)

def get(channel):
    return clients[channel].get(timeout=30)

def queued(channel):
    return [get(channel).data for _ in range(clients[channel].pending)]

def elect(title, **options):
    elections[title] = running.enter_context(SyncElection(node, title, **options))

port, name, seeds = json.loads(sys.argv[1])
clients, elections = {}, {}
if hasattr(crdtpubsub, "RemoteError"):  # since 0.2.0
    from crdtpubsub.coordination import SyncElection, owner, request_all
with SyncNode(f"tcp://127.0.0.1:{port}", name=name, seeds=seeds) as node, ExitStack() as running:
    print(json.dumps(crdtpubsub.__file__), flush=True)
    for line in sys.stdin:
        try:
            result = eval(*json.loads(line))
        except CrdtPubSubError as error:
            result = f"{type(error).__name__}: {error}"
        print(json.dumps(result), flush=True)
"""
"""Evaluates each command, and prints its value."""

Pair = tuple[Worker, Worker]


@pytest.fixture(scope="module")
def processes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Worker]]:
    """One cluster with a node of each release, and one of this code."""
    packages = {commit: unpack_release(commit, tmp_path_factory) for commit in RELEASES}
    packages["current"] = ROOT
    ports = {name: free_port() for name in packages}
    seeds = [f"tcp://127.0.0.1:{port}" for port in ports.values()]
    with ExitStack() as stack:
        started = {}
        for name, package in packages.items():
            started[name] = Worker(package, ports[name], name, seeds, PROGRAM)
            stack.callback(started[name].kill)
        for name, package in packages.items():
            assert started[name].answer() == str(package / "crdtpubsub" / "__init__.py")
        linked = "sum(peer.linked for peer in node.peers())"
        wait_until(lambda: {x.ask(linked) for x in started.values()} == {len(RELEASES)}, timeout=60)
        yield started


@pytest.fixture
def pair(request: pytest.FixtureRequest, processes: dict[str, Worker]) -> Pair:
    """Two processes, whose variable `channel` is a name that no other test uses."""
    sender, receiver = (processes[name] for name in request.param)
    for process in (sender, receiver):
        process.ask(f"(channel := {request.node.name!r})")
    return sender, receiver


def both_directions(releases: tuple[str, ...]) -> pytest.MarkDecorator:
    pairs = [pair for old in releases for pair in ((old, "current"), ("current", old))]
    return pytest.mark.parametrize("pair", pairs, ids="-to-".join, indirect=True)


all_releases: Final = both_directions(RELEASES)
since_0_2: Final = both_directions(RELEASES[len(RELEASES_0_1) :])


def join(pair: Pair, *members: Worker, queue: str | None = None) -> None:
    for member in members:
        assert member.ask(f"join(channel, queue={queue!r})") is None
    count = len(members)
    for process in pair:
        assert process.ask(f"len(node.wait_for(channel, {count}, timeout=30))") == count


@all_releases
def test_confirmed_and_plain_messages_keep_their_order(pair: Pair) -> None:
    sender, receiver = pair
    join(pair, receiver)
    publish = "node.publish(channel, n, confirm=30 if n % 5 == 4 else None)"
    assert sender.ask(f"[{publish}.members for n in range(50)]") == [1] * 50
    assert receiver.ask("queued(channel)") == [*range(50)]


@all_releases
def test_receipts_report_delivery_and_a_full_queue(pair: Pair) -> None:
    sender, receiver = pair
    join(pair, receiver)
    outcomes = "node.publish(channel, n, confirm=30).owners.values()"
    reported = sender.ask(f"[x.name for n in range(101) for x in {outcomes}]")
    assert reported == ["DELIVERED"] * 100 + ["REFUSED_FULL"]
    assert receiver.ask("queued(channel)") == [*range(100)]


@all_releases
def test_long_confirmed_message_reaches_an_address(pair: Pair) -> None:
    sender, receiver = pair
    join(pair, receiver)
    address = receiver.ask("str(clients[channel].address)")
    send = f"node.send(Address.parse({address!r}), 'x' * 300_000, confirm=30)"
    assert sender.ask(f"[x.name for x in {send}.owners.values()]") == ["DELIVERED"]
    assert receiver.ask("queued(channel) == ['x' * 300_000]") is True


@all_releases
def test_each_job_reaches_one_worker_until_all_are_full(pair: Pair) -> None:
    sender, receiver = pair
    join(pair, *pair, queue="workers")
    outcome = "node.publish(channel, n, confirm=30).groups['workers'].name"
    assert sender.ask(f"[{outcome} for n in range(201)]") == ["DELIVERED"] * 200 + ["REFUSED_FULL"]
    assert sorted(sender.ask("queued(channel)") + receiver.ask("queued(channel)")) == [*range(200)]


@all_releases
@pytest.mark.parametrize("queue", [None, "workers"])
def test_requests_get_their_replies(pair: Pair, queue: str | None) -> None:
    sender, receiver = pair
    join(pair, receiver, queue=queue)
    sender.send_command("[node.request(channel, n, timeout=30).data for n in range(10)]")
    for _ in range(10):
        assert receiver.ask("bool((asked := get(channel)).reply(-asked.data))") is True
    assert sender.answer() == [-n for n in range(10)]


@since_0_2
def test_failed_request_raises_at_the_caller(pair: Pair) -> None:
    sender, receiver = pair
    join(pair, receiver)
    sender.send_command("node.request(channel, 1, timeout=30).data")
    assert receiver.ask("bool(get(channel).fail('no such user'))") is True
    kind, text = sender.answer().split(":", 1)
    assert (kind, "no such user" in text) == ("RemoteError", True)


@since_0_2
def test_request_all_collects_a_reply_from_each_member(pair: Pair) -> None:
    sender, receiver = pair
    join(pair, receiver)
    sender.send_command("[x.data for x in request_all(node, channel, 1, timeout=30).values()]")
    assert receiver.ask("bool(get(channel).reply(name))") is True
    assert sender.answer() == [receiver.name]


@since_0_2
def test_keys_go_to_the_owner_that_the_other_version_computes(pair: Pair) -> None:
    sender, receiver = pair
    join(pair, *pair, queue="workers")
    keys = [*range(30), *(f"order-{n}" for n in range(30))]
    publish = "node.publish(channel, key, key=key, confirm=30)"
    assert sender.ask(f"all({publish}.complete for key in {keys})") is True
    owners = receiver.ask(f"[owner(node, channel, key).node for key in {keys}]")
    for process in pair:
        node = process.ask("node.id")
        owned = [key for key, owner in zip(keys, owners, strict=True) if owner == node]
        assert process.ask("queued(channel)") == owned != []
    sender.send_command(f"node.request(channel, 1, key={owned[0]!r}, timeout=30).data")
    assert receiver.ask("bool(get(channel).reply(name))") is True
    assert sender.answer() == receiver.name


@since_0_2
def test_leadership_passes_to_the_other_version(pair: Pair) -> None:
    def follows(follower: Worker, leader: Worker) -> None:
        assert leader.ask("elections[channel].won(timeout=30)") is None
        assert follower.ask("elect(channel)") is None
        seen = "getattr(elections[channel].leader, 'node', None)"
        wait_until(lambda: follower.ask(seen) == leader.ask("node.id"), timeout=30)
        assert follower.ask("elections[channel].is_leader") is False

    first, second = pair
    assert first.ask("elect(channel)") is None
    follows(second, first)
    assert first.ask("running.close()") is None
    follows(first, second)


@since_0_2
def test_quorum_counts_the_vote_of_the_other_version(pair: Pair) -> None:
    for process in pair:
        assert process.ask("elect(channel, quorum=2)") is None
    wait_until(lambda: {x.ask("elections[channel].is_leader") for x in pair} == {0, 1}, timeout=30)
