"""`doctor` and `top` name the nodes that cannot reach each other."""

import asyncio
import json
import re
import sys
from contextlib import asynccontextmanager

import pytest

from crdtpubsub._protocol.wire.messages import LinkReport, StatsReply
from crdtpubsub._runtime.operations.surveys import NodeReport
from crdtpubsub.cli.partitions import broken_pairs, group, without_starting
from tests.chaos import netns
from tests.support.coroutines import async_test
from tests.support.processes.cluster import ROOT


def report(name, working, unanswered="", **gauges):
    links = LinkReport(tuple(working), tuple(unanswered))
    reply = StatsReply((), tuple(gauges.items()), (), (), links)
    return NodeReport(name, name, "alive", True, None, reply, endpoint=name)


def described(*reports):
    return [*map(str, group(without_starting(broken_pairs(reports), reports), reports))]


def test_nodes_that_miss_the_same_peers_form_a_group():
    assert described(report("a", "b"), report("b", "a"), report("c", "")) == [
        "[a (a), b (b)] and c (c) cannot reach each other"
    ]


@pytest.mark.parametrize(
    ("unanswered_of_b", "unanswered_of_c", "words"),
    [
        ("", "", "b (b) and c (c) cannot reach each other"),
        ("c", "", "c (c) cannot connect to b (b); the reverse works"),
        ("", "b", "b (b) cannot connect to c (c); the reverse works"),
    ],
)
def test_pair_without_a_link_is_named_with_its_direction(unanswered_of_b, unanswered_of_c, words):
    b, c = report("b", "a", unanswered_of_b), report("c", "a", unanswered_of_c)
    assert described(report("a", "bc"), b, c) == [words]


@pytest.mark.parametrize("gauge", ["closing", "observer", "age_us"])
def test_closing_and_starting_nodes_and_commands_are_ignored(gauge):
    assert described(report("a", ""), report("b", "", **{gauge: 1})) == []


class Hosts:
    """A node on each of the hosts a, b and c, and a fourth host for the operator."""

    def __init__(self, arena):
        self.arena = arena
        self.nodes = {}

    async def spawn(self, host, *arguments, seeds, port):
        return await asyncio.create_subprocess_exec(
            "ip", "netns", "exec", self.arena.namespace(host), sys.executable, "-m", "crdtpubsub",
            *arguments, "--json", "--insecure", f"--bind=tcp://{self.arena.ip(host)}:{port}",
            *[f"--seed=tcp://{self.arena.ip(seed)}:7400" for seed in seeds],
            stdout=asyncio.subprocess.PIPE, cwd=ROOT,
        )  # fmt: skip

    async def start(self, host):
        self.nodes[host] = await self.spawn(host, "node", "--name", host, seeds="abc", port=7400)

    async def events(self, host, event, names):
        awaited = set(names)
        while awaited:
            record = json.loads(await self.nodes[host].stdout.readline())
            if record["event"] == event:
                awaited.discard(record["name"])

    async def stop(self, host):
        node = self.nodes.pop(host)
        node.terminate()
        await node.communicate()

    async def operator(self, *arguments, seeds="a"):
        process = await self.spawn("operator", *arguments, "--timeout=20", seeds=seeds, port="*")
        output, _ = await process.communicate()
        return process.returncode, [*map(json.loads, output.splitlines())]

    async def block(self, source, target):
        """Drop the packets of the connections that `source` opens to `target`."""
        rule = f"ip saddr {self.arena.ip(source)} tcp dport 7400 drop"
        table = f"table inet t {{ chain c {{ type filter hook input priority 0; {rule}; }}; }}"
        await netns.run("ip", "netns", "exec", self.arena.namespace(target), "nft", table)


@asynccontextmanager
async def three_hosts():
    if reason := netns.missing():
        pytest.skip(reason)
    async with netns.Namespaces([*"abc", "operator"], wiring="veth") as arena:
        hosts = Hosts(arena)
        try:
            for host in "abc":
                await hosts.start(host)
            for host in "abc":
                await hosts.events(host, "PeerUp", set("abc") - {host})
            yield hosts
        finally:
            await asyncio.gather(*map(hosts.stop, [*hosts.nodes]))


@pytest.mark.slow
@pytest.mark.net
@pytest.mark.root
@pytest.mark.parametrize(
    ("blocked", "finding", "words"),
    [
        ("cb", "one_way", "c cannot connect to b; the reverse works"),
        pytest.param(
            "ac ca bc cb", "partition", "[a, b] and c cannot reach each other",
            marks=pytest.mark.nightly,
        ),
    ],
    ids=["one way", "partition"],
)  # fmt: skip
@async_test
async def test_doctor_and_top_name_a_firewall_between_hosts(blocked, finding, words):
    async with three_hosts() as hosts:
        for source, target in blocked.split():
            await hosts.block(source, target)
        if "ac" in blocked:  # the seed then names c only as a hidden node
            await hosts.events("a", "PeerDown", "c")
        top = await hosts.spawn("operator", "top", seeds="a", port="*")
        try:
            shown = []
            while shown != [words]:
                sample = json.loads(await top.stdout.readline())
                shown = [without_ids(each["words"]) for each in sample["partitions"]]
            code, findings = await hosts.operator("doctor")
        finally:
            top.terminate()
            await top.communicate()
        (wrong,) = [each for each in findings if not each["ok"]]
        assert (code, wrong["finding"]) == (1, finding)
        assert without_ids(wrong["words"]).startswith(words)


def without_ids(words):
    return re.sub(r" \(\w{8}\)", "", words)
