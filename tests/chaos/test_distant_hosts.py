"""With the default settings and a secret, distance causes no warning and no loss.

On a mesh, the hosts are 40 to 300 ms apart. A script on c needs 3 s for its seed on a, and as long
again for the node on b. Over a broker, each host is 300 ms from the server.
"""

import asyncio
from collections import Counter
from math import inf

import pytest

from tests.chaos.distant_child import ENTRIES, HOSTS
from tests.chaos.distant_hosts import Hosts, Program, distant_hosts
from tests.chaos.helpers import NEEDS_NAMESPACES
from tests.conftest import scaled
from tests.support import tools
from tests.support.coroutines import async_test

pytestmark = [pytest.mark.net, pytest.mark.nightly, pytest.mark.timeout(240), *NEEDS_NAMESPACES]


def over(transport: str) -> pytest.MarkDecorator:
    """Run a test over one transport, or over all three in a nightly run of twice the scale."""
    transports = ("mesh", "redis", "nats") if scaled(1) > 1 else (transport,)
    return pytest.mark.parametrize("transport", [*map(_with_marks, transports)])


def _with_marks(transport: str) -> object:
    if transport == "mesh":
        return transport
    reason = tools.missing(f"{transport}-server")
    skip = pytest.mark.skipif(bool(reason), reason=f"{reason}")
    return pytest.param(transport, marks=[pytest.mark.outside, skip])


async def on_a_and_b(hosts: Hosts, program: str, *, named: bool = False) -> list[Program]:
    """Start a service on a, which is the seed, and then one on b."""
    services = []
    for host in "ab":
        arguments = [program, host] if named else [program]
        services.append(await hosts.start(host, *arguments, is_seed=host == "a"))
        await services[-1].until("ready")
    return services


@over("mesh")
@async_test
async def test_start_and_rolling_restart_lose_nothing(transport: str) -> None:
    async with distant_hosts(transport) as hosts:
        publishers = [
            await hosts.start(x, "publisher", x, is_seed=True, seeds=HOSTS) for x in HOSTS
        ]
        workers = [await hosts.start(x, "worker", x, seeds=HOSTS) for x in HOSTS]
        await asyncio.gather(*[worker.until("ready") for worker in workers])
        for publisher in publishers:
            publisher.stdin.write(b"send jobs too\n")
        for host, old in zip(HOSTS, workers[:], strict=True):
            workers.append(await hosts.start(host, "worker", host, seeds=HOSTS))
            await workers[-1].until("ready")
            await old.end()
        await asyncio.gather(*[publisher.end() for publisher in publishers])
    sent = {(*x["what"],): x["at"] for program in publishers for x in program.events("sending")}
    jobs = Counter(what for what in sent if what[0] != "news")
    done = Counter((*x,) for worker in workers for x in worker.received() if x[0] != "news")
    assert len(jobs) > 1000
    assert (jobs - done, done - jobs) == (Counter(), Counter())
    for worker in workers:
        (ready,), (draining,) = worker.events("ready"), worker.events("draining")
        news = [(*x,) for x in worker.received() if x[0] == "news"]
        due = [x for x, at in sent.items() if x[0] == "news" and ready["at"] < at < draining["at"]]
        assert due, worker.name
        assert {*due} - {*news} == set(), worker.name
        for name in HOSTS:
            numbers = [n for _, sender, n in news if sender == name]
            assert numbers == sorted({*numbers}), worker.name


@over("redis")
@async_test
async def test_election_never_has_two_leaders(transport: str) -> None:
    async with distant_hosts(transport) as hosts:
        running = [await hosts.start(x, "candidate", is_seed=x == "a") for x in HOSTS]
        await asyncio.gather(*[candidate.until("ready") for candidate in running])
        running.append(await hosts.start("c", "candidate"))
        await running[-1].until("ready")
        assert not running[-1].events("leading")
        while running:  # each leader ends in turn
            leading = {asyncio.create_task(x.until("leading")): x for x in running}
            won, others = await asyncio.wait(leading, return_when=asyncio.FIRST_COMPLETED)
            for task in others:
                task.cancel()
            (task,) = won
            await task
            running.remove(leading[task])
            await leading[task].end()
    terms = []
    for candidate in hosts.programs:
        (began,), (ended,) = candidate.events("leading"), candidate.events("resigned")
        terms.append((began["at"], ended["at"]))
    last_ended_at = -inf
    for began_at, ended_at in sorted(terms):
        assert began_at > last_ended_at
        last_ended_at = ended_at


@over("mesh")
@async_test
async def test_django_group_spans_the_hosts(transport: str) -> None:
    pytest.importorskip("channels")
    async with distant_hosts(transport) as hosts:
        a, b = await on_a_and_b(hosts, "consumer")
        await hosts.run("c", "django_script", (await b.until("ready"))["channel"])
        await asyncio.gather(a.until("got", what="third"), b.until("got", what="third"))
        assert (a.received(), b.received()) == (["first", "second", "third"], ["first", "third"])


@over("nats")
@async_test
async def test_browser_sees_who_is_online_and_is_removed(transport: str) -> None:
    pytest.importorskip("uvicorn")
    pytest.importorskip("websockets")
    async with distant_hosts(transport) as hosts:
        a, b = await on_a_and_b(hosts, "browser", named=True)
        c = await hosts.start("c", "browser", "c")
        assert (await c.until("ready"))["online"] == ["a", "b", "c"]
        await a.until("frame", online=["a", "b", "c"])
        (listed,) = await hosts.run("c", "moderator", "b")
        assert listed["online"] == ["a", "b", "c"]
        await b.until("frame", what="phx_close")
        await c.until("frame", online=["a", "c"])


@over("redis")
@async_test
async def test_stream_outlives_its_distant_writer(transport: str) -> None:
    async with distant_hosts(transport) as hosts:
        keepers = await on_a_and_b(hosts, "keeper")
        await hosts.run("c", "stream_writer")
        (read,) = await hosts.run("c", "stream_reader")
        assert read["what"] == [*range(ENTRIES)]
        await keepers[1].end()
        # At its end, the last keeper would rightly warn that the stream ends with it.
        assert await keepers[0].kill() == ""
        hosts.programs.remove(keepers[0])


@over("mesh")
@async_test
async def test_commands_work_with_their_defaults(transport: str) -> None:
    async with distant_hosts(transport) as hosts:
        await on_a_and_b(hosts, "responder", named=True)
        members, (receipt,), (reply,) = await asyncio.gather(
            hosts.command("c", "members", "all", "--down"),
            hosts.command("c", "pub", "all", "hello"),
            hosts.command("c", "request", "b", "who?"),
        )
        (sample,) = await hosts.command("c", "top", "--count", "1")  # it would list those commands
        assert sorted((member["id"], member["down"]) for member in members) == [
            ("a", False),
            ("b", False),
        ]
        assert (receipt["members"], reply["data"]) == (2, "b")
        assert [node["answered"] for node in sample["nodes"]] == [True, True]
        assert all(finding["ok"] for finding in await hosts.command("c", "doctor"))


@over("nats")
@async_test
async def test_message_of_an_rq_job_arrives(transport: str) -> None:
    async with distant_hosts(transport) as hosts:
        responders = await on_a_and_b(hosts, "responder", named=True)
        await hosts.run("c", "rq_job")
        await asyncio.gather(*[x.until("got", what="from a job") for x in responders])


@over("redis")
@async_test
async def test_socketio_script_reaches_all_servers(transport: str) -> None:
    pytest.importorskip("socketio")
    async with distant_hosts(transport) as hosts:
        servers = await on_a_and_b(hosts, "socketio_server")
        await hosts.run("c", "socketio_script")
        await asyncio.gather(*[x.until("got", what="news") for x in servers])
