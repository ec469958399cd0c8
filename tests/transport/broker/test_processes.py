"""A broker in processes that fork, or that gevent has patched."""

import pytest

from crdtpubsub import SyncNode
from tests.robustness.patching import PATCHED_FIRST, PATCHED_LATE
from tests.support.internals import engine_of
from tests.support.nodes import WAIT_S, wait_until
from tests.support.systems import needs_unix
from tests.transport.broker.helpers import daily, program, with_mutual_tls

pytestmark = [pytest.mark.net, needs_unix("fork"), pytest.mark.slow]

PATCHES = {"never": "", "first": PATCHED_FIRST, "late": PATCHED_LATE}
FORKS = """
import gc, os, sys, warnings
from crdtpubsub import SyncNode
from crdtpubsub._util.concurrency.native import get_ident

class Finder:  # an import in another thread can deadlock with gevent, or with a fork
    def find_spec(self, name, *_, main=get_ident()):
        if get_ident() != main:
            print("Warning: another thread imports", name, file=sys.stderr)

sys.meta_path.insert(0, Finder())
warnings.filterwarnings("ignore", ".*fork")
SyncNode.shared().publish("room", ["parent", SyncNode.shared().id])
if (pid := os.fork()) == 0:
    gc.collect()
    sys.exit()  # with all finalizers
os.waitpid(pid, 0)
role = "after" if os.fork() else "child"
node = SyncNode.shared()
node.publish("room", [role, node.id])
sys.stdin.read()
node.publish("room", "last")
"""


def check_forks(url, patch, monkeypatch):
    monkeypatch.setenv("CRDTPUBSUB_BROKER", url)
    with SyncNode.from_env() as node, node.subscribe("room") as messages:
        with program(PATCHES[patch] + FORKS) as parent:
            ids = dict([messages.get(timeout=3 * WAIT_S).data for _ in range(3)])
            assert ids["parent"] == ids["after"] != ids["child"]
            parent.kill()
            # Only the broker can report that, once no process has the connection open.
            wait_until(lambda: engine_of(node).cluster.peers[ids["parent"]].off_broker)
        assert messages.get(timeout=WAIT_S).data == "last"


@daily("nats")
def test_child_starts_its_own_node_and_releases_that_of_its_parent(broker, monkeypatch):
    check_forks(broker.url, "never", monkeypatch)


@pytest.mark.parametrize(
    ("kind", "patch"), [("redis", "first"), pytest.param("nats", "late", marks=pytest.mark.nightly)]
)
def test_forks_under_gevent_with_a_host_name_and_tls(kind, patch, tmp_path, monkeypatch):
    pytest.importorskip("gevent")
    with with_mutual_tls(kind, tmp_path) as broker:
        check_forks(broker.url, patch, monkeypatch)
