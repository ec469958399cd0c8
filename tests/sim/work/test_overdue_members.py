"""Requests avoid a member whose handler hangs while its node is healthy."""

from collections import Counter
from types import SimpleNamespace

import pytest

from crdtpubsub._protocol.delivery.outgoing import Outgoing
from crdtpubsub._protocol.delivery.responses import requests
from crdtpubsub.names import DEFAULT_SCOPE
from crdtpubsub.sim import World

STEP_S = 0.1


class Service:
    """Node 0 asks the workers, one on each node in `homes`. Those in `hung` do not reply."""

    def __init__(self, **homes):
        self.homes = homes or {"ann": 1, "bob": 2}
        self.world = World(1, 3)
        for name, index in self.homes.items():
            self.world.join(index, "work", name)
        self.world.run_until_quiet()
        self.caller = self.world.slots[0]
        self.hung = {"ann"}
        self.backlog = []

    def ask(self, timeout_s=1.0, **options):
        return self.caller.request(Outgoing(DEFAULT_SCOPE, "work", b"?", **options), timeout_s)

    def step(self):
        self.world.run_for(STEP_S / 2)
        for process in self.world.running():
            self.backlog += [(process, caller, row) for caller, row in process.asked]
            process.asked.clear()
        backlog, self.backlog = self.backlog, []
        for process, caller, row in backlog:
            if row[0].client in self.hung:
                self.backlog.append((process, caller, row))
            else:
                process.reply(caller, row, b"!")
        self.world.run_for(STEP_S / 2)

    def call(self, timeout_s=1.0, **options):
        """Wait for the end of one request, and return who was asked."""
        pending = self.ask(timeout_s, **options)
        while not pending.ready:
            self.step()
        return pending.client

    def shares(self, count=6):
        return Counter([self.call() for _ in range(count)])

    def ask_ann(self, timeout_s=1.0):
        return self.caller.request(
            Outgoing(DEFAULT_SCOPE, "work", b"?"), timeout_s, [self.member("bob")]
        )

    def let_ann_time_out(self, timeout_s=1.0):
        pending = self.ask_ann(timeout_s)
        while not pending.ready:
            self.step()
        assert (pending.client, pending.reply) == ("ann", None)

    def member(self, name):
        return name, self.world.slots[self.homes[name]].node


@pytest.mark.parametrize(
    "homes", [(1, 2), (1, 1), (0, 1), (0, 0)], ids=["apart", "together", "local", "all local"]
)
def test_member_is_avoided_after_a_timeout_until_its_late_reply(homes):
    service = Service(ann=homes[0], bob=homes[1])
    service.let_ann_time_out()
    assert service.shares() == {"bob": 6}
    service.hung.clear()
    service.step()
    assert service.shares() == {"ann": 3, "bob": 3}


def test_concurrent_callers_send_one_trial_after_each_backoff_which_doubles_up_to_its_limit(
    monkeypatch,
):
    monkeypatch.setattr(requests, "AVOID_MAX_S", 12.0)
    service = Service()
    service.let_ann_time_out(0.5)
    began_at = service.caller.clock()
    trials = []
    while len(trials) < 5:
        burst = [service.ask(0.5) for _ in range(4)]
        trials += [x.sent_at for x in burst if x.client == "ann"]
        service.step()
    pauses = [later - earlier for earlier, later in zip([began_at, *trials], trials, strict=False)]
    assert pauses == pytest.approx([2, 0.5 + 4, 0.5 + 8, 0.5 + 12, 0.5 + 12], abs=2.5 * STEP_S)


def test_keys_and_addresses_neither_avoid_a_member_nor_cause_that():
    service = Service()
    ann = service.member("ann")
    router = service.caller.engine.router(DEFAULT_SCOPE)
    keys = [b"%d" % number for number in range(50)]
    key = next(key for key in keys if router.key_owner("work", "", key, ()) == ann)
    direct = [{"key": key}, {"client": "ann", "owner": ann[1]}]
    assert [service.call(**options) for options in direct] == ["ann", "ann"]
    assert service.shares(2) == {"ann": 1, "bob": 1}
    assert service.shares() == {"bob": 6}
    assert [service.ask(**options).client for options in direct] == ["ann", "ann"]


def test_overdue_members_and_their_requests_are_bounded_and_expire(monkeypatch):
    monkeypatch.setattr(requests, "OVERDUE_MAX", 3)
    now = 1.0
    overdue = requests.OverdueMembers({}, lambda: now)
    for number, name in enumerate("vwxyzzzz"):
        member = name, "node"
        overdue.on_timeout(SimpleNamespace(member=member, owner="node", number=number, sent_at=0))
    overdue.on_late_reply("node", 4)  # the first request to "z", which is forgotten
    assert [name for name, _ in overdue.backoffs] == [*"xyz"]
    now += 2 * requests.AVOID_MAX_S
    overdue.on_asked(("bob", "node"))
    assert not overdue.backoffs
