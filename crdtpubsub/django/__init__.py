"""Django without Redis: a channel layer for Django Channels, and the user of a WebSocket.

    CHANNEL_LAYERS = {"default": {"BACKEND": "crdtpubsub.django.ChannelLayer"}}

`PubSubChannelLayer` trades order for speed. The layers are imported lazily, and need the
package `channels`. `get_user` needs only Django.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Final

from crdtpubsub.django.users import get_user

if TYPE_CHECKING:
    from crdtpubsub.django.channel_layer import ChannelLayer
    from crdtpubsub.django.pubsub_layer import PubSubChannelLayer

__all__ = ["ChannelLayer", "PubSubChannelLayer", "get_user"]

_MODULES: Final = {"ChannelLayer": "channel_layer", "PubSubChannelLayer": "pubsub_layer"}


def __getattr__(name: str) -> object:
    if name in _MODULES:
        globals()[name] = layer = getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
        return layer
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
