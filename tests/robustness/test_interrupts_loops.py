"""No interrupt in a loop skips the release of a lock."""

from functools import partial

import pytest

from crdtpubsub import SyncNode
from crdtpubsub.names import DEFAULT_SCOPE
from tests.support.internals import core_of, runtime_of
from tests.support.interrupts import interrupted


@pytest.mark.net
def test_interrupt_anywhere_in_a_filtering_read_frees_the_lock() -> None:
    with SyncNode() as node:
        clients = [node.client() for _ in range(20)]
        for client in clients:
            client.join("room")
        core = core_of(node)
        read = partial(runtime_of(node).lookups.may_miss_members, DEFAULT_SCOPE, "room")
        place, left_locked = 0, []
        while interrupted(place, read):
            if core.lock.held_here():
                left_locked.append(place)
                core.lock.__exit__(None, None, None)  # or the node could not close
            place += 1
        assert place > 10
        assert left_locked == []
