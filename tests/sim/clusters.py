"""Variants of `World`, whose own send buffers hold only 2 KiB so that they overflow often."""

from crdtpubsub.config import Config
from crdtpubsub.sim import World
from tests.sim.worlds.broker import BrokerWorld


class Mesh(World):
    """Has the send buffers of real nodes."""

    outbox_bytes_max = Config().outbox_bytes_max


class BehindBroker(BrokerWorld):
    """Has the send buffers of real nodes."""

    outbox_bytes_max = Config().outbox_bytes_max


class OneSeed(World):
    seed_index = 0

    def _seeds(self):
        return (self._endpoint(self.seed_index),)
