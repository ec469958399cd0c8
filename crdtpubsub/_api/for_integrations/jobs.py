"""The jobs that wait in this node for a worker, for integrations that limit them by number."""

import time

from crdtpubsub._api.for_integrations.access import name_of, runtime_of, sending_of
from crdtpubsub._api.scope_base import ScopeBase
from crdtpubsub._protocol.wire.messages import QueueName
from crdtpubsub._runtime.clients.message import Message
from crdtpubsub.names import check_channel


def publish_job_nowait(
    scope: ScopeBase, channel: str, data: object, *, queue: str, max_age_s: float
) -> None:
    """Like `publish_nowait`, with the option `max_age_s` of `publish`."""
    sending = sending_of(scope)
    payload = sending.pack(data)
    sending.publish_nowait(
        sending.outgoing(check_channel(channel), payload, {}, max_age_s=max_age_s, queue=queue)
    )


def max_age_of(message: Message) -> float:
    """Return the `max_age_s` with which a message was published; infinite if it has none."""
    return message._until - message._since  # noqa: SLF001


def count_waiting_jobs(scope: ScopeBase, channel: str, queue: str) -> int:
    """Count the jobs that this node has for a queue group, and has not lent to a worker."""
    return runtime_of(scope).publisher.count_waiting(QueueName(name_of(scope), channel, queue))


def discard_waiting_jobs(scope: ScopeBase, channel_prefix: str) -> None:
    """Drop those jobs, in all channels with this prefix."""
    runtime_of(scope).publisher.discard_waiting(name_of(scope), channel_prefix)


def purge_saved_jobs(scope: ScopeBase, channel_prefix: str) -> None:
    """Delete the jobs of such channels from the state directory. This blocks on the disk."""
    for store in runtime_of(scope).saved_jobs.stores():
        for queue in [summary.queue for summary in store.summaries()]:
            if queue.scope == name_of(scope) and queue.channel.startswith(channel_prefix):
                store.purge(queue, time.time(), given_up=False)
