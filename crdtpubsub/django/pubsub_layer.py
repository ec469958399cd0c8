"""`PubSubChannelLayer`: long queues, and a `group_send` that servers do not wait for."""

from __future__ import annotations

from typing import Any

from crdtpubsub import Receipt
from crdtpubsub.django.addressing import GROUP
from crdtpubsub.django.channel_layer import ChannelLayer
from crdtpubsub.django.local import LocalLayer
from crdtpubsub.django.passwords import reject_password_in_settings


class _LocalPubSubLayer(LocalLayer):
    capacity_advice = "send less, or raise capacity in the CONFIG of CHANNEL_LAYERS if you set it"

    async def publish_to_consumers(self, group: str, data: bytes) -> Receipt | None:
        if self.inboxes.specific_count:  # a server, which keeps running until the message has left
            return await self.scope.publish(GROUP + group, data)
        return await super().publish_to_consumers(group, data)


class PubSubChannelLayer(ChannelLayer):
    """A channel layer for streams, which replaces `channels_redis.pubsub.RedisPubSubChannelLayer`.

    It has the same `CONFIG` as `ChannelLayer`, and exchanges messages with it. There are two
    differences. Its queues are longer by default. And while a process has a channel of
    `new_channel`, as every consumer has, its `group_send` does not wait until the consumers'
    processes have the message. If that process is killed, it loses its last messages.

    Messages keep their order, and `group_send` still waits while a send buffer is full. A process
    without such a channel, such as a Celery worker, waits as with `ChannelLayer`.
    """

    _backend_name = "PubSubChannelLayer"
    _local_type = _LocalPubSubLayer

    def __init__(self, *, expiry: float = 3600, capacity: int = 100_000, **config: Any) -> None:
        """Configure the layer with `CONFIG` of the setting `CHANNEL_LAYERS`. Nothing is started.

        Args:
            expiry: seconds after which a message that was not received is dropped.
            capacity: the maximum number of queued messages per consumer. A queue is also full at
                16 MiB.
            config: the other arguments of `ChannelLayer`.
        """
        reject_password_in_settings(config)  # the debug page shows this frame too
        super().__init__(expiry=expiry, capacity=capacity, **config)
