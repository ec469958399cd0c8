"""Hypothesis checks `watch_channels` against `channels`, on three real nodes."""

from contextlib import ExitStack, suppress
from unittest.mock import patch

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    rule,
    run_state_machine_as_test,
)

from crdtpubsub import SyncNode
from crdtpubsub._protocol.engine.membership.departures import purge
from crdtpubsub._runtime.clients import channel_lists
from tests.conftest import NIGHTLY, scaled
from tests.support.faults import paused_and_hidden
from tests.support.internals import core_of
from tests.support.nodes import PATIENT, WAIT_S, wait_until

pytestmark = [pytest.mark.net, pytest.mark.slow]

NODE_COUNT = 3
NODES = st.integers(0, NODE_COUNT - 1)
CHANNELS = st.sampled_from(["a.1", "a.2", "b.1"])
WRITES = st.sampled_from(["join", "join invisibly", "leave", "declare", "add lasting", "delete"])


class Mirror:
    """The channels that the items of a watch add up to."""

    def __init__(self, scope, prefix):
        self.scope = scope
        self.prefix = prefix
        self.watch = scope.watch_channels(prefix)
        first = self.watch.get(timeout=WAIT_S)
        assert first.removed == ()
        self.channels = set(first.added)

    def read(self):
        with suppress(TimeoutError):
            change = self.watch.get(timeout=0)
            assert change.added or change.removed
            assert change.added == tuple(sorted(set(change.added) - self.channels))
            assert change.removed == tuple(sorted(self.channels.intersection(change.removed)))
            self.channels ^= {*change.added, *change.removed}

    def check(self):
        """Read until the mirror equals the list, which gossip may change between the two."""

        def is_current():
            self.read()
            return self.channels == set(self.scope.channels(self.prefix))

        wait_until(is_current)


class WatchedChannels(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.stack = ExitStack()
        self.nodes = {}
        self.scopes = {}
        self.clients = {}
        self.prompt = {}  # the mirrors that read after each step
        self.lagging = {}

    @initialize(log_max=st.sampled_from([2, 8192]), lookups_max=st.sampled_from([2, 8192]))
    def begin(self, log_max, lookups_max):
        limits = patch.multiple(channel_lists, LOG_MAX=log_max, LOOKUPS_MAX=lookups_max)
        self.stack.enter_context(limits)
        for number in range(NODE_COUNT):
            self.start(number)

    def teardown(self):
        with self.stack:
            for mirror in self.lagging.values():
                mirror.check()

    def start(self, number):
        seeds = [node.endpoint for node in self.nodes.values()]
        node = SyncNode("tcp://127.0.0.1:*", seeds=seeds, config=PATIENT)
        self.nodes[number] = self.stack.enter_context(node)
        self.open_scope(number)
        self.converge()

    def open_scope(self, number):
        scope = self.scopes[number] = self.nodes[number].scope("site")
        self.clients[number] = scope.client()
        self.prompt[number] = Mirror(scope, "")
        self.lagging[number] = Mirror(scope, "a.")

    # ---------------------------------------------------------------- channels and members

    @rule(writes=st.lists(st.tuples(WRITES, NODES, CHANNELS), min_size=8, max_size=20))
    def write(self, writes):
        """One rule for all, since Hypothesis leaves out some rules in each example."""
        for kind, number, channel in writes:
            scope = self.scopes[number]
            client = self.clients[number]
            match kind:
                case "join" | "join invisibly":
                    client.leave(channel)
                    client.join(channel, visible=kind == "join")
                case "leave":
                    client.leave(channel)
                case "declare" | "add lasting":
                    scope.add_channel(channel, outlives_node=kind == "add lasting")
                case "delete":
                    scope.del_channel(channel)
            self.prompt_readers_have_the_list()

    @rule(number=NODES, channels=st.lists(CHANNELS, unique=True))
    def replace_client(self, number, channels):
        self.clients[number].close()
        client = self.clients[number] = self.scopes[number].client()
        self.scopes[number].join_many([(channel, client) for channel in channels])

    @rule(number=NODES)
    def subscribe_to_pattern(self, number):
        self.stack.enter_context(self.scopes[number].subscribe(pattern="a.*"))

    # ---------------------------------------------------------------- nodes and scopes

    @rule(number=NODES)
    def restart(self, number):
        self.nodes.pop(number).close()
        del self.prompt[number], self.lagging[number]
        self.start(number)

    @rule(number=NODES)
    def reopen_scope(self, number):
        self.scopes[number].close()
        for mirror in (self.prompt[number], self.lagging[number]):
            mirror.read()
            assert mirror.channels == set()
        self.open_scope(number)

    @rule(number=NODES, is_purged=st.booleans())
    def hide_peer(self, number, is_purged):
        self.converge()
        here = self.nodes[number]
        peer_number = (number + 1) % NODE_COUNT
        there = self.nodes[peer_number]
        with paused_and_hidden(here, there):
            self.prompt[number].check()
            if is_purged:
                core = core_of(here)
                cluster = core.engine.cluster
                core.run_locked(lambda: purge(cluster, cluster.peers[there.id], remember=False))
                self.prompt[number].check()
        if is_purged:
            self.restart(peer_number)
        self.converge()

    @rule(number=NODES)
    def recover(self, number):
        core = core_of(self.nodes[number])
        core.mutate(core.recover)
        core.wake_all()

    @rule()
    def converge(self):
        for node in self.nodes.values():
            node.met(len(self.nodes) - 1, timeout=WAIT_S)
            node.converged(timeout=WAIT_S)

    # ---------------------------------------------------------------- readers

    @rule(number=NODES)
    def catch_up(self, number):
        self.lagging[number].check()

    @invariant()
    def prompt_readers_have_the_list(self):
        for mirror in self.prompt.values():
            mirror.check()


def test_changes_add_up_to_the_list_of_channels():
    examples = scaled(100) if NIGHTLY else 10
    run_state_machine_as_test(
        WatchedChannels, settings=settings(max_examples=examples, stateful_step_count=20)
    )
