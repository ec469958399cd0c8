"""Nodes of one cluster with different wire versions refuse each other, and both say so."""

import asyncio
import json
import logging
import re
import subprocess
from contextlib import asynccontextmanager

import pytest

from crdtpubsub import ConfigError, Node, SyncNode
from crdtpubsub.coordination import Election
from crdtpubsub.testing import private_cluster
from tests.contract.setups import also_on, not_on
from tests.support.coroutines import async_test
from tests.support.forking import python
from tests.support.nodes import Resources
from tests.support.releases import ROOT
from tests.support.waiting import WAIT_S, until

pytestmark = pytest.mark.net

on_each_transport = not_on("sharded", "blocking", reason="only the transport matters")

PROGRAM = """
import json, sys
from crdtpubsub import ConfigError, SyncNode
for module in [*sys.modules.values()]:
    if "WIRE_VERSION" in vars(module):
        module.WIRE_VERSION = int(sys.argv[1])
with SyncNode(name="other", wait_for_peers=False, **json.loads(sys.argv[2])) as node:
    try:
        node.met(0)
        print(node.endpoint, flush=True)
    except ConfigError as error:
        print(error, flush=True)
    sys.stdin.read()
"""
LATER = 99


def address(setup, *running):
    """Return the arguments of a node that finds these endpoints."""
    if setup.broker_url:
        return {"broker": setup.broker_url}
    if setup.name == "local":
        return {}
    return {"bind": "tcp://127.0.0.1:*", "seeds": running, "secret": "5" * 64}


@asynccontextmanager
async def other_node(arguments):
    """Run a node in a process. Yield that, and its endpoint or the error of its `met`."""
    process = await asyncio.create_subprocess_exec(
        *[*python(), "-c", PROGRAM, str(LATER), json.dumps(arguments)],
        cwd=ROOT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    try:
        yield process, (await process.stdout.readline()).decode().strip()
    finally:
        await process.communicate(b"")


async def logged_by(process, words):
    async with asyncio.timeout(WAIT_S):
        async for line in process.stderr:
            if words in line.decode():
                return line.decode()
    raise AssertionError(f"the process has ended without logging {words!r}")


async def logged_here(caplog, words):
    await until(lambda: any(words in text for text in caplog.messages))
    return next(record for record in caplog.records if words in record.getMessage())


@on_each_transport
@also_on("local", "redis")
@async_test
async def test_met_of_a_new_node_raises_until_the_other_has_stopped(setup, caplog):
    async def has_met():
        try:
            return await new.met(0) == ()
        except ConfigError:
            return False

    async with (
        other_node(address(setup)) as (other, endpoint),
        Node(name="new", wait_for_peers=False, **address(setup, endpoint)) as new,
    ):
        refusal = f"refused node other at {endpoint}, which runs a later release"
        for count in (1, 0):
            with pytest.raises(ConfigError, match=re.escape(refusal)) as raised:
                await new.met(count)
        assert (await logged_here(caplog, str(raised.value))).levelno == logging.ERROR
        line = await logged_by(other, "other_version")
        assert f"refused node new at {new.endpoint}, which runs an earlier release" in line
        assert re.search(rf"its wire version is \d, and that of this node {LATER}", line)
        other.stdin.close()
        await until(has_met)


STARTS = {
    "start": lambda arguments: Node(**arguments).start(),
    "shared": lambda arguments: Node.shared(**arguments),
    "blocking": lambda arguments: asyncio.to_thread(SyncNode(**arguments).start),
}


@on_each_transport
@async_test
async def test_start_raises_in_each_caller_and_leaves_nothing_running(setup):
    async with other_node(address(setup)) as (_, endpoint):
        before = Resources()
        for start in STARTS.values():
            calls = [start(address(setup, endpoint)) for _ in range(2)]
            for error in await asyncio.gather(*calls, return_exceptions=True):
                assert isinstance(error, ConfigError)
                assert "refused node other" in str(error)
            await until(before.no_new_threads)


@async_test
async def test_shared_node_that_is_in_use_outlives_the_error_of_a_later_caller():
    with private_cluster():
        async with other_node({}):
            publisher = await Node.shared(wait_for_peers=False)
            with pytest.raises(ConfigError, match="refused node other"):
                await Node.shared()
            assert publisher.healthy


@on_each_transport
@async_test
async def test_running_nodes_keep_working_beside_a_refused_newcomer(setup, caplog):
    async with Node(**address(setup)) as first, Node(**address(setup, first.endpoint)) as second:
        await asyncio.gather(first.met(1), second.met(1))
        async with other_node(address(setup, first.endpoint)) as (_, error):
            assert "refused node" in error
            await logged_here(caplog, "refused node other")
            assert [peer.node for peer in await first.met(0)] == [second.id]


@pytest.mark.slow
@async_test
async def test_commands_show_their_own_version_and_doctor_names_the_other():
    async def run(*arguments):
        command = [*python(), "-m", "crdtpubsub", *arguments]
        return await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)

    async with Node(name="ours") as ours:
        await ours.met(0)
        async with other_node({}):
            peers = await run("peers")
            doctor = await run("doctor")
    assert peers.returncode == 0
    assert "ours" in peers.stdout
    assert "lacks the nodes of another wire version" in peers.stderr
    assert doctor.returncode == 1
    assert "refused node other" in doctor.stdout
    assert "frozen" not in doctor.stdout


@async_test
async def test_new_node_does_not_become_a_second_leader():
    async with other_node({}), Node(wait_for_peers=False) as new, Election(new, "cron") as election:
        with pytest.raises(ConfigError, match="refused node other"):
            await election.won(timeout=WAIT_S)
