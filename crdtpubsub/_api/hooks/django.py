"""Django creates a channel layer at its first use, but its connection settings matter sooner."""

import sys
from importlib import import_module
from typing import Final

CONNECTION_OPTIONS: Final = frozenset({"advertise", "bind", "broker", "cluster", "secret", "seeds"})
"""The arguments of `Node` that decide which nodes it reaches."""


def create_channel_layers() -> None:
    """In a Django project, create the layers that have connection settings. No node is started."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is None or not settings.configured:
        return
    for alias, layer in getattr(settings, "CHANNEL_LAYERS", {}).items():
        if not CONNECTION_OPTIONS.isdisjoint(layer.get("CONFIG", ())):
            import_module("channels.layers").get_channel_layer(alias)
