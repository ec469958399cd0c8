"""Keys across processes: the commands, and workers with other hash seeds."""

import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from crdtpubsub import Outcome, SyncNode
from crdtpubsub.coordination import owner
from tests.cli.helpers import run, run_process
from tests.support.nodes import WAIT_S
from tests.support.ports import free_port
from tests.support.processes.workers import Worker
from tests.support.releases import ROOT

pytestmark = pytest.mark.net

BIND = "tcp://127.0.0.1:*"

WORKERS = """
import json, sys
from crdtpubsub import SyncNode

port, name, seeds = json.loads(sys.argv[1])
with SyncNode(f"tcp://127.0.0.1:{port}", seeds=seeds) as node:
    clients = {f"{name}-{n}": node.client(f"{name}-{n}", max_pending=100) for n in range(2)}
    for client in clients.values():
        client.join("jobs", queue="workers")
    print(json.dumps("ready"), flush=True)
    for line in sys.stdin:
        client, count = json.loads(line)
        messages = [clients[client].get(timeout=30) for _ in range(count)]
        for message in messages:
            if message.wants_reply:
                message.reply(client)
        print(json.dumps([message.data for message in messages]), flush=True)
"""


def test_commands_send_to_the_owner() -> None:
    with tempfile.TemporaryDirectory(prefix="cli-") as world, SyncNode(BIND) as node:
        workers = {name: node.client(name) for name in "abcdefgh"}
        node.join_many([("jobs", worker) for worker in workers.values()])
        worker = workers[owner(node, "jobs", 17).id]
        options = "--key", "17", "--seed", node.endpoint, "--timeout", "20"
        said = run(world, "pub", "jobs", "one", *options)
        assert (said.returncode, said.stdout) == (0, "jobs: delivered to 1 client\n")
        said = run_process(
            world, "pub", "jobs", "--lines", *options, stdin=b"two\nthree\n", PYTHONHASHSEED="1"
        )
        assert said.returncode == 0, said.stderr
        assert [message.data for message in worker.get_many()] == ["one", "two", "three"]
        with ThreadPoolExecutor() as pool:
            pool.submit(lambda: worker.get(timeout=WAIT_S).reply("the owner"))
            said = run(world, "request", "jobs", "who?", *options)
        assert (said.returncode, said.stdout) == (0, "the owner\n"), said.stderr


@pytest.mark.nightly
def test_workers_in_other_processes_get_their_keys() -> None:
    with ExitStack() as stack:
        processes, seeds = {}, []
        for name in "abc":
            processes[name] = Worker(ROOT, port := free_port(), name, seeds, WORKERS)
            stack.callback(processes[name].kill)
            assert processes[name].answer() == "ready"
            seeds.append(f"tcp://127.0.0.1:{port}")
        node = stack.enter_context(SyncNode(BIND, seeds=seeds))
        for key in range(200):
            node.publish("jobs", key, key=key)
        members = node.members("jobs")
        assert len(members) == 2 * len(processes)
        for member in members:
            process = processes[member.id.partition("-")[0]]
            keys = [key for key in range(200) if owner(node, "jobs", key) == member]
            assert process.ask(member.id, len(keys)) == keys
            process.send_command(member.id, 1)
            assert node.request("jobs", 0, key=keys[0], timeout=WAIT_S).data == member.id
            assert process.answer() == [0]
            outcomes = [
                node.publish("jobs", 0, key=keys[0], confirm=WAIT_S).groups["workers"]
                for _ in range(101)
            ]
            assert outcomes == [Outcome.DELIVERED] * 100 + [Outcome.REFUSED_FULL]
