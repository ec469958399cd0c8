"""Sends messages to the readers of normal channels, each at most once.

A *normal* channel is one without a `!` in its name, which workers read. Its readers are a queue
group of the node's channel `READERS + name`, so each message is a job. The node keeps it until a
reader has it, or it expires. Channels allows no repeats: see `ChannelInbox.accept`.

`capacity` limits the queue of each reader, and also the messages that wait in each sender. If it is
not set, a group's messages that a reader's queue refuses wait in the sender too.
"""

from functools import partial

from crdtpubsub import Outcome, QueueFullError, Scope
from crdtpubsub._api.for_integrations import (
    count_waiting_jobs,
    publish_job_nowait,
    wait_until_known,
)
from crdtpubsub._util.concurrency.native import RLock
from crdtpubsub.django.addressing import READERS, READERS_QUEUE
from crdtpubsub.django.isolation import LayerWarnings
from crdtpubsub.django.peers import Peers


class WorkerMessages:
    """The messages that this process sends to normal channels. Can be used in any thread."""

    def __init__(
        self, scope: Scope, peers: Peers, warnings: LayerWarnings, expiry_s: float
    ) -> None:
        self._scope = scope
        self._peers = peers
        self._warnings = warnings
        self._expiry_s = expiry_s
        self._lock = RLock()  # two threads must not both take the last place
        # True once no process is about to send its members. A silent one may still have readers.
        self._knows_readers = False

    async def send(self, channel: str, data: bytes, capacity: int | None) -> bool:
        """Send a message to one reader, or let it wait for one.

        Return False if the queues of the readers are full, or `capacity` messages wait already.
        Without a `capacity`, only `Config.jobs_bytes_max` refuses a message.
        """
        count_readers = partial(self._scope.count, READERS + channel)
        if not self._knows_readers:
            # A new process waits until it knows a reader, or the members of all processes that
            # answer. If it let the message wait instead, `os._exit` could lose it.
            missing_nodes = await wait_until_known(self._scope, self._expiry_s, count_readers)
            self._knows_readers = not missing_nodes
        if count_readers() and not count_waiting(self._scope, channel):
            outcome = await self._send_to_reader(channel, data)
            if outcome is Outcome.REFUSED_FULL and capacity is not None:
                return False
            if not outcome.refused:  # delivered, or `UNKNOWN`: a second job could run too
                return True
        # No reader has taken the message, or earlier ones still wait.
        if not count_readers():
            self._warnings.warn_of_absent_worker(channel, self._expiry_s)
        with self._lock:
            has_room = capacity is None or count_waiting(self._scope, channel) < capacity
            return has_room and enqueue(self._scope, channel, data, self._expiry_s)

    async def _send_to_reader(self, channel: str, data: bytes) -> Outcome:
        receipt = await self._peers.publish(READERS + channel, data, queue=READERS_QUEUE)
        if receipt is None:  # the reader's process has not answered yet, and may get it later
            return Outcome.UNKNOWN
        return receipt.groups[READERS_QUEUE]


def count_waiting(scope: Scope, channel: str) -> int:
    """Count the messages that wait in this process for a reader of a normal channel."""
    return count_waiting_jobs(scope, READERS + channel, READERS_QUEUE)


def enqueue(scope: Scope, channel: str, data: bytes, max_age_s: float) -> bool:
    """Publish a message without any wait; False if the node is at `Config.jobs_bytes_max`."""
    try:
        publish_job_nowait(scope, READERS + channel, data, queue=READERS_QUEUE, max_age_s=max_age_s)
    except QueueFullError:
        return False
    return True
