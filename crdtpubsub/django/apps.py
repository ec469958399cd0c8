"""The Django application, which handles logouts and provides a management command."""

from contextlib import suppress

from django.apps import AppConfig
from django.contrib.auth.signals import user_logged_in
from django.core.signals import setting_changed

from crdtpubsub._api.for_integrations import create_channel_layers
from crdtpubsub.django import logouts


class CrdtPubSubConfig(AppConfig):  # type: ignore[misc,unused-ignore]
    """The entry `crdtpubsub.django` of `INSTALLED_APPS`."""

    name = "crdtpubsub.django"
    label = "crdtpubsub"

    def ready(self) -> None:
        """See Django."""
        user_logged_in.connect(logouts.on_login)
        setting_changed.connect(logouts.on_setting_changed)
        logouts.watch_sessions()
        logouts.watch_users()
        # A layer removes a rejected password from the settings, before any report can show it.
        with suppress(Exception):  # the layer's first use raises the error again
            create_channel_layers()
