"""`request_all` has a result for each member, also if its process hangs or is killed."""

import signal
from typing import Final

import pytest

from crdtpubsub import Config, Message, NoMembersError, RemoteError, SyncNode, UnreachableError
from crdtpubsub.coordination import request_all
from tests.support.ports import free_port
from tests.support.processes.workers import Worker
from tests.support.releases import ROOT
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.net, pytest.mark.timeout(180), pytest.mark.slow]


MEMBERS: Final = """
import json, os, signal, sys, threading
from crdtpubsub import SyncNode

port, names, seeds = json.loads(sys.argv[1])
node = SyncNode(f"tcp://127.0.0.1:{port}", seeds=seeds).start()

def work(name, requests):
    for request in requests:
        match request.data.get(name):
            case "fail":
                request.fail(ValueError("no"))
            case "hang":
                threading.Event().wait()
            case "die":
                os.kill(os.getpid(), signal.SIGKILL)
            case None:
                request.reply(name)

for name in names.split():
    threading.Thread(target=work, args=(name, node.subscribe("work", id=name)), daemon=True).start()
sys.stdin.read()
"""


@pytest.fixture
def workers():
    running: list[Worker] = []
    yield running
    for worker in running:
        worker.kill()


def test_fifty_members_of_which_one_fails_one_hangs_and_one_is_killed(workers):
    names = [f"m{number}" for number in range(50)]
    with SyncNode("tcp://127.0.0.1:*") as node:
        parts = map(" ".join, (names[:1], names[1:2], names[2:]))
        workers.extend(Worker(ROOT, free_port(), part, [node.endpoint], MEMBERS) for part in parts)
        members = {member.id: member for member in node.wait_for("work", 50, timeout=60)}
        node.met(3, timeout=60)

        def ask(orders: dict[str, str], **options: object) -> dict[str, object]:
            results = request_all(node, "work", orders, **options)
            return {m.id: r.data if isinstance(r, Message) else type(r) for m, r in results.items()}

        expected = {name: name for name in names} | {"m2": RemoteError}
        results = ask({"m0": "die", "m2": "fail", "m20": "hang"}, timeout=5)
        assert results == expected | {"m0": UnreachableError, "m20": TimeoutError}

        # Without the hanging member, the call ends long before its timeout, or the test's own.
        del expected["m0"], expected["m20"]
        results = ask({"m1": "die", "m2": "fail"}, timeout=3600, exclude=members["m20"])
        assert results == expected | {"m1": UnreachableError}


HANGING: Final = """
import json, sys
from crdtpubsub import SyncNode

_, (bind, sharded), seeds = json.loads(sys.argv[1])
scope = SyncNode(bind, seeds=seeds).start().scope("app", sharded=sharded)
with scope.subscribe("unfollowed", id="other"), scope.subscribe("work", id="worker") as requests:
    for request in requests:
        request.reply("ok")
"""


def outcomes(scope, channel="work"):
    try:
        return {m.id: type(r) for m, r in request_all(scope, channel, 1, timeout=60).items()}
    except (TimeoutError, NoMembersError) as error:
        return type(error)


@pytest.mark.parametrize(
    ("bind", "sharded", "end"),
    [
        (None, False, "kill"),
        ("tcp://127.0.0.1:*", True, "resume"),
        pytest.param("tcp://127.0.0.1:*", False, "resume", marks=pytest.mark.nightly),
        pytest.param(None, True, "kill", marks=pytest.mark.nightly),
    ],
)
@pytest.mark.usefixtures("fixed_timeouts")
def test_hung_worker_is_reported_until_it_resumes_or_dies(workers, bind, sharded, end):
    with SyncNode(bind, config=Config(suspicion_mult=1.0, suspicion_max_mult=1.0)) as node:
        scope, seeds = node.scope("app", sharded=sharded), [node.endpoint] if bind else []
        workers.append(Worker(ROOT, 0, [bind, sharded], seeds, HANGING))
        scope.wait_for("work", timeout=60)
        scope.converged(timeout=60)  # the worker's other channel may be announced later
        workers[0].signal(signal.SIGSTOP)
        wait_until(lambda: not scope.members("work"), timeout=30, poll_s=0.01)
        assert outcomes(scope) == {"worker": UnreachableError}
        unfollowed = TimeoutError if sharded else {"other": UnreachableError}
        assert outcomes(scope, "unfollowed") == unfollowed
        assert outcomes(scope, "empty") is NoMembersError
        with SyncNode(bind, seeds=seeds) as script:
            new = script.scope("app", sharded=sharded)
            assert outcomes(new) is TimeoutError
            workers[0].signal(signal.SIGKILL if end == "kill" else signal.SIGCONT)
            expected = NoMembersError if end == "kill" else {"worker": Message}
            wait_until(
                lambda: outcomes(scope) == outcomes(new) == expected, timeout=30, poll_s=0.01
            )
