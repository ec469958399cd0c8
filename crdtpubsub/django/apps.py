"""The Django application, which handles logouts and provides a management command."""

from __future__ import annotations

from contextlib import suppress

from django.apps import AppConfig
from django.contrib.auth.signals import user_logged_in, user_logged_out

from crdtpubsub._api.for_integrations import create_channel_layers
from crdtpubsub.django import logouts


class CrdtPubSubConfig(AppConfig):  # type: ignore[misc,unused-ignore]
    """The entry `crdtpubsub.django` of `INSTALLED_APPS`."""

    name = "crdtpubsub.django"
    label = "crdtpubsub"

    def ready(self) -> None:
        """See Django."""
        user_logged_in.connect(logouts.on_login)
        user_logged_out.connect(logouts.on_logout)
        # A layer removes a rejected password from the settings, before any report can show it.
        with suppress(Exception):  # the layer's first use raises the error again
            create_channel_layers()
