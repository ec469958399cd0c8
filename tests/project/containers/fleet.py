"""What the tests of all platforms do with a fleet of examples/app.py."""

import json
from functools import partial

import pytest

from tests.project.pages import ROOT, snippets
from tests.support.waiting import wait_until

MARKS = [
    pytest.mark.nightly,
    pytest.mark.outside,
    pytest.mark.net,
    pytest.mark.root,
    pytest.mark.timeout(1200),
]

EXAMPLES = ROOT / "examples"
REGISTRY = "localhost:5000"
IMAGE = f"{REGISTRY}/fleet"
SECRET = "5e" * 32
WAIT_S = 180

# Each check starts a process, which takes CPU time from the platform.
wait_for = partial(wait_until, timeout=WAIT_S, poll_s=0.5)

ADD_LASTING = """
from crdtpubsub import SyncNode
with SyncNode.from_env() as node:
    node.met(timeout=60)
    node.add_channel("room.chess", outlives_node=True)
"""


def commands_of(page, block=0):
    """Return the shell commands in a block of a page of docs/deployment."""
    text = snippets(f"docs/deployment/{page}.md", "sh")[block]
    return text.replace("REGISTRY", REGISTRY).splitlines()


def json_lines(text):
    return [json.loads(line) for line in text.splitlines()]


def last_fleet(log):
    """Return the members that app.py has printed last."""
    lines = [line for line in log.splitlines() if line.startswith("fleet:")]
    return lines[-1].split()[1:] if lines else []


def wait_for_agreement(read_log, names):
    """Wait until all these instances print the same list, with a member for each."""

    def agree():
        fleets = {tuple(last_fleet(read_log(name))) for name in names}
        return [*map(len, fleets)] == [len(names)]

    wait_for(agree, why=lambda: "\n".join(f"{name}:\n{read_log(name)}" for name in names))


def warnings_in(log):
    return [line for line in log.splitlines() if not line.startswith(("fleet:", "done:"))]
