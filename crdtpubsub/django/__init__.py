"""Django without Redis: a channel layer for Django Channels, and the user of a WebSocket.

    CHANNEL_LAYERS = {"default": {"BACKEND": "crdtpubsub.django.ChannelLayer"}}

`PubSubChannelLayer` trades order for speed. The layers are imported lazily, and need the
package `channels`. `get_user` needs only Django.
"""

from crdtpubsub.django.users import get_user
lazy from crdtpubsub.django.channel_layer import ChannelLayer
lazy from crdtpubsub.django.pubsub_layer import PubSubChannelLayer

__all__ = ["ChannelLayer", "PubSubChannelLayer", "get_user"]
