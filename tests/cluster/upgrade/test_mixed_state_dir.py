"""Release 0.8.0 and this one use the same state directory."""

import pytest

from crdtpubsub import SyncNode
from tests.cluster.remote import Remote
from tests.support.releases import RELEASE_0_8, unpack_release

pytestmark = [pytest.mark.net, pytest.mark.timeout(180)]

LOOPBACK = "tcp://127.0.0.1:*"


@pytest.fixture
def old(tmp_path_factory):
    with Remote("old", unpack_release(RELEASE_0_8, tmp_path_factory)) as remote:
        yield remote


def test_directory_of_the_release_opens_whole(old, tmp_path):
    names = [f"{'room' * 50}-{number:03}" for number in range(150)]  # enough for a compaction
    old.start(bind=LOOPBACK, state_dir=str(tmp_path))
    old.ask(f"[bool(node.add_channel(x, outlives_node=True)) for x in {names}]")
    old.ask(f"[node.del_channel(x) for x in {names[:50]}]")
    old.ask("[bool(node.scope('games').add_channel('chess', outlives_node=True)), stop()]")
    with SyncNode(LOOPBACK, state_dir=tmp_path) as node:
        node.scope("games").met(0)
        assert (node.channels(), node.scope("games").channels()) == (tuple(names[50:]), ("chess",))


@pytest.mark.parametrize("are_peers", [False, True])
def test_both_releases_share_a_directory(are_peers, old, tmp_path):
    with SyncNode(LOOPBACK, state_dir=tmp_path) as new:
        new.add_channel("deleted", outlives_node=True)
        old.start(bind=LOOPBACK, seeds=[new.endpoint] if are_peers else [], state_dir=str(tmp_path))
        for number in range(3):
            old.ask(f"bool(node.add_channel('old-{number}', outlives_node=True))")
            new.add_channel(f"new-{number}", outlives_node=True)
        old.ask("node.del_channel('deleted')")
        assert not old.ask("node.stats().counters.get('records_unknown')")
        old.ask("stop()")
    expected = [f"{release}-{number}" for release in ("new", "old") for number in range(3)]
    with SyncNode(LOOPBACK, state_dir=tmp_path) as new:
        assert list(new.channels()) == expected
    old.start(bind=LOOPBACK, state_dir=str(tmp_path))
    assert old.ask("node.channels()") == expected
