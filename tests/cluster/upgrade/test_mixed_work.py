"""Confirmed messages, jobs, requests, keys and elections between a release and this code."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import Any, Final

import pytest

from crdtpubsub import SyncNode
from tests.cluster.remote import Remote, network
from tests.support.brokers import KINDS
from tests.support.nodes import WAIT_S, wait_until
from tests.support.releases import (
    EACH_RELEASE,
    RELEASES,
    RELEASES_0_1,
    RELEASES_WITH_BROKERS,
    ROOT,
    unpack_release,
)

pytestmark = pytest.mark.net

SUPPORTED: Final = {"seeds": RELEASES, **dict.fromkeys(KINDS, RELEASES_WITH_BROKERS)}
"""The releases that support each kind of network."""

LATEST: Final = RELEASES[-1]

Pair = tuple[Remote, Remote]
Clusters = Callable[[str], tuple[dict[str, Remote], dict[str, Any]]]


@pytest.fixture(scope="module")
def packages(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    released = {commit: unpack_release(commit, tmp_path_factory) for commit in RELEASES}
    return {**released, "current": ROOT}


@pytest.fixture(scope="module")
def shared() -> Iterator[ExitStack]:
    """Owns the processes that tests share. After its `close`, the next test starts new ones."""
    with ExitStack() as stack:
        yield stack


@pytest.fixture(autouse=True)
def _replace_processes_after_a_failure(request, shared: ExitStack) -> Iterator[None]:
    """A failed test may leave an unread answer or a running node, which would fail later tests."""
    failed_before = request.session.testsfailed
    yield
    if request.session.testsfailed > failed_before:
        shared.close()


@pytest.fixture(scope="module")
def cluster(packages: dict[str, Path], shared: ExitStack) -> Clusters:
    """One cluster for each kind of network, with a node of each release and one of this code."""

    @cache
    def start(kind: str) -> tuple[dict[str, Remote], dict[str, Any]]:
        shared.callback(start.cache_clear)
        first, others = shared.enter_context(network(kind))
        names = (*SUPPORTED[kind], "current")
        started = {name: shared.enter_context(Remote(name, packages[name])) for name in names}
        for name, process in started.items():
            process.start(**(first if name == names[0] else others))
        linked = "sum(peer.linked for peer in node.peers())"
        wait_until(
            lambda: {x.ask(linked) for x in started.values()} == {len(names) - 1}, timeout=60
        )
        return started, others

    return start


@pytest.fixture(scope="module")
def spare(packages: dict[str, Path], shared: ExitStack) -> Callable[[str], Remote]:
    """One more process of each version, in which a test starts and stops nodes."""

    @cache
    def start(name: str) -> Remote:
        shared.callback(start.cache_clear)
        return shared.enter_context(Remote(name, packages[name]))

    return start


@pytest.fixture
def pair(request: pytest.FixtureRequest, cluster: Clusters) -> Pair:
    """Two processes, whose variable `channel` is a name that no other test uses."""
    kind, *names = request.param
    processes, _ = cluster(kind)
    sender, receiver = (processes[name] for name in names)
    for process in (sender, receiver):
        process.ask(f"(channel := {request.node.name!r})")
    return sender, receiver


def slow_if(is_slow: bool) -> list[pytest.MarkDecorator]:
    return [pytest.mark.slow] if is_slow else []


def both_directions(
    releases: tuple[str, ...], quick: tuple[str, ...] = (LATEST,)
) -> pytest.MarkDecorator:
    pairs = [
        pytest.param(
            (kind, sender, receiver),
            id=f"{kind}-{sender}-to-{receiver}",
            marks=slow_if(old not in quick or kind != "seeds"),
        )
        for kind, supported in SUPPORTED.items()
        for old in releases
        if old in supported
        for sender, receiver in ((old, "current"), ("current", old))
    ]
    return pytest.mark.parametrize("pair", pairs, indirect=True)


all_releases: Final = both_directions(RELEASES)
since_0_2: Final = both_directions(RELEASES[len(RELEASES_0_1) :])


def join(pair: Pair, *members: Remote, queue: str | None = None) -> None:
    for member in members:
        assert member.ask(f"join(channel, queue={queue!r})") is None
    count = len(members)
    for process in pair:
        assert process.ask(f"len(node.wait_for(channel, {count}, timeout=30))") == count


@both_directions(RELEASES, quick=RELEASES)
def test_confirmed_and_plain_messages_keep_their_order(pair: Pair) -> None:
    sender, receiver = pair
    join(pair, receiver)
    publish = "node.publish(channel, n, confirm=30 if n % 5 == 4 else None)"
    assert sender.ask(f"[{publish}.members for n in range(50)]") == [1] * 50
    assert receiver.ask("queued(channel)") == [*range(50)]


@all_releases
def test_removal_follows_the_messages_of_a_settled_cluster(pair: Pair) -> None:
    sender, receiver = pair
    join(pair, receiver)
    assert sender.ask("[node.publish(channel, 1).members, node.del_channel(channel)]") == [1, 1]
    assert receiver.ask("[type(get(channel)) is Exit for _ in range(2)]") == [False, True]
    assert receiver.ask("node.count(channel)") == 0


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
    def follows(follower: Remote, leader: Remote) -> None:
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


# ---------------------------------------------------------------- nodes that have just started

CALLS: Final = {
    "broadcast": "node.publish('room', 'broadcast')",
    "job": "node.publish('jobs', 'job')",
    "keyed job": "node.publish('jobs', 'keyed job', key=1)",
    "request": "node.request('jobs', 'request', timeout=30)",
}


def exchange(script: Remote, calls: list[str], worker: Remote) -> list[object]:
    """Run the calls, and return the worker's next messages. A failure shows both results."""
    script.send_command(f"[*map(repr, [{', '.join(calls)}])]")
    try:
        received = worker.read(len(CALLS))
    finally:
        results = script.answer()
        print(f"the script of {script.name} ran {calls}, with the result {results}")
    assert isinstance(results, list), results
    return received


def seeds_among(*names: str) -> list[tuple[str, str | None]]:
    """Return each kind of network, and for a mesh each choice of its seed."""
    return [*[("seeds", name) for name in names], *[(kind, None) for kind in KINDS]]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "seed", "sender", "receiver"),
    [
        pytest.param(kind, seed, *names, marks=slow_if(old != LATEST or seed != LATEST))
        for old in RELEASES_WITH_BROKERS
        for kind, seed in seeds_among(old, "current")
        for names in ((old, "current"), ("current", old))
    ],
)
def test_first_messages_of_a_script_arrive(
    kind: str,
    seed: str | None,
    sender: str,
    receiver: str,
    cluster: Clusters,
    spare: Callable[[str], Remote],
) -> None:
    """Each kind of message is the first once."""
    processes, options = cluster(kind)
    script, worker, names = spare(sender), processes[receiver], [*CALLS]
    if seed:
        options = {**options, "seeds": [processes[seed].ask("node.endpoint")]}
    else:  # under load, importing the broker's library takes seconds of the worker's timeout
        assert script.ask(f"__import__({kind!r}).__name__") == kind
    worker.run("work(node)")
    for first in range(len(names)):
        sent = names[first:] + names[:first]
        calls = [f"start(**{options})", *[CALLS[name] for name in sent], "node.flush()", "stop()"]
        received = exchange(script, calls, worker)
        assert worker.ask("worker.pending") == 0
        if sender == "9c7f0c5":  # its first broadcasts may overtake its first jobs
            received.sort(key=sent.index)
        assert received == sent
    worker.run("worker.close()")


@pytest.mark.parametrize("release", EACH_RELEASE)
def test_met_returns_while_the_members_of_a_release_keep_changing(release, spare) -> None:
    old = spare(release)
    with network("seeds") as (first, others), ExitStack() as stack:
        old.start(**first)
        stack.callback(old.run, "stop()")
        old.run("join('staff') or keep_changing(600)")
        for _ in range(3):
            with SyncNode(**others) as node:
                node.met(1, timeout=WAIT_S)
                assert (node.count("staff"), node.count("online") >= 599) == (1, True)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "seed"), seeds_among(*RELEASES_WITH_BROKERS, "current"))
def test_releases_that_start_together_form_one_cluster(
    kind: str, seed: str | None, spare: Callable[[str], Remote]
) -> None:
    names = [*SUPPORTED[kind], "current"]
    processes = [*map(spare, names)]
    with network(kind) as (first, others), ExitStack() as stack:
        for process in processes:
            options = first if process.name == seed else others
            process.send_command(f"start(**{options}) or join('all')")
            stack.callback(process.run, "stop()")
        for process in processes:
            assert process.answer() is None
            process.send_command(f"len(node.wait_for('all', {len(names)}, timeout=30))")
        assert [process.answer() for process in processes] == [len(names)] * len(names)
        for process in processes:
            assert process.ask("node.publish('all', name, confirm=30).members") == len(names)
        assert [process.ask("queued('all')") for process in processes] == [names] * len(names)
        pairs = [(spare(old), spare("current")) for old in RELEASES_WITH_BROKERS]
        for sender, worker in (*pairs, *map(reversed, pairs)):
            worker.run("work(node)")
            assert exchange(sender, [*CALLS.values(), "node.flush()"], worker) == [*CALLS]
            worker.run("worker.close() or node.synced(timeout=30)")
