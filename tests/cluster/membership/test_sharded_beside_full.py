"""Processes that open one scope, some as sharded and some in full."""

from typing import Final

import pytest

from tests.support.ports import free_port
from tests.support.processes.cluster import ROOT
from tests.support.processes.workers import Worker

pytestmark = [pytest.mark.net, pytest.mark.timeout(180)]

CHATTER: Final = """
import json, sys
from crdtpubsub import SyncNode

port, name, seeds = json.loads(sys.argv[1])
node = SyncNode(f"tcp://127.0.0.1:{port}", name=name, seeds=seeds).start()
chat = node.scope("chat", sharded=True) if name.startswith("sharded") else node.scope("chat")
room = chat.subscribe("room", id=name)
room.__enter__()
print(json.dumps("ready"), flush=True)
for line in sys.stdin:
    verb, *given = json.loads(line)
    if verb == "wait":
        said = sorted(member.id for member in chat.wait_for("room", given[0], timeout=30))
    elif verb == "publish":
        receipts = [chat.publish("room", [name, n], confirm=30) for n in range(given[0])]
        said = sum(len(receipt.clients) for receipt in receipts)
    elif verb == "read":
        said = []
        while len(said) < given[0]:
            said.append(room.get(timeout=30).data)
    elif verb == "delete":
        said = chat.del_channel("room")
    elif verb == "exit":
        said = room.client.get(timeout=30).reason
    print(json.dumps(said), flush=True)
node.close()
"""


@pytest.fixture
def workers():
    running = []
    yield running
    for worker in running:
        worker.kill()


@pytest.mark.nightly
def test_nodes_with_a_running_chat_become_sharded_one_by_one(workers):
    count, messages = 5, 20
    ports = [free_port() for _ in range(count)]
    seeds = [f"tcp://127.0.0.1:{port}" for port in ports[:2]]
    names = [f"full{number}" for number in range(count)]
    for port, name in zip(ports, names, strict=True):
        workers.append(Worker(ROOT, port, name, seeds, CHATTER))
        assert workers[-1].answer() == "ready"
    for number in range(count):
        for worker in workers:
            assert worker.ask("wait", count) == sorted(names)
        stayed = [worker for worker in workers if worker is not workers[number]]
        for worker in stayed:  # while one of them goes
            worker.send_command("publish", messages)
        workers[number].close()
        for worker in stayed:
            assert worker.answer() >= (count - 1) * messages
        for worker in stayed:
            got = worker.ask("read", (count - 1) * messages)
            assert sorted(got) == [
                [name, n] for name in sorted(w.name for w in stayed) for n in range(messages)
            ]
        names[number] = f"sharded{number}"
        workers[number] = Worker(ROOT, ports[number], names[number], seeds, CHATTER)
        assert workers[number].answer() == "ready"
        for worker in workers:
            assert worker.ask("wait", count) == sorted(names)
        for worker in workers:
            assert worker.ask("publish", 1) == count
        for worker in workers:
            assert sorted(worker.ask("read", count)) == [[name, 0] for name in sorted(names)]


@pytest.mark.slow
def test_full_node_deletes_a_channel_on_sharded_nodes(workers):
    ports = [free_port() for _ in range(3)]
    seeds = [f"tcp://127.0.0.1:{ports[0]}"]
    for port, name in zip(ports, ("full", "sharded1", "sharded2"), strict=True):
        workers.append(Worker(ROOT, port, name, seeds, CHATTER))
        assert workers[-1].answer() == "ready"
    for worker in workers:
        assert worker.ask("wait", 3) == ["full", "sharded1", "sharded2"]
    assert workers[0].ask("delete") == 3
    for worker in workers:
        assert worker.ask("exit") == "removed"
