"""A new node's `flush` depends on the dials of the peers that it relies on."""

import pytest

from crdtpubsub._protocol.engine.membership.seed_answers import SeedAnswers
from crdtpubsub.sim import World
from tests.sim.helpers import QUICK
from tests.sim.subscribers import received


class OneHost(World):
    seeds = ()

    def _endpoint(self, index):
        return f"tcp://10.0.0.1:{7400 + index}"

    def _seeds(self):
        return tuple(map(self._endpoint, self.seeds))

    def start(self, *seeds):
        self.seeds = seeds
        return self.add_node()

    def flushing_script(self, *seeds):
        script = self.start(*seeds)
        self.publish(script, "news", b"first")
        return self.slots[script].dispatcher.backlog(later=False)


@pytest.mark.parametrize("site_restarts", [False, True])
def test_long_suspended_process_does_not_fail_a_script(site_restarts, monkeypatch):
    # Local discovery dials each process of the host, but none is a configured seed.
    monkeypatch.setattr(SeedAnswers, "on_configured", lambda *_: None)
    world = OneHost(1, 1, config=QUICK)
    site = world.start(0)
    world.run_for(5)
    world.pause(0)
    if site_restarts:
        world.restart(site)
    world.join(site, "news")
    world.run_for(70)
    flush = world.flushing_script(0, site)
    world.run_until(flush.is_settled, within=1)
    assert (flush.undelivered(), received(world, site)) == ({}, [b"first"])


def test_timeout_of_a_seed_does_not_end_the_flush_of_a_younger_script():
    world = OneHost(1, 1)
    world.join(0, "news")
    world.run_for(5)
    world.pause(0)
    seed = world.start(0)
    world.run_for(40)
    flush = world.flushing_script(seed)
    world.run_for(30)
    assert not flush.is_settled()
    world.resume(0)
    world.run_until(flush.is_settled, within=10)
    assert (flush.undelivered(), received(world, 0)) == ({}, [b"first"])
