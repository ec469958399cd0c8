"""The Django application, which only provides a management command."""

from __future__ import annotations

from django.apps import AppConfig


class CrdtPubSubConfig(AppConfig):  # type: ignore[misc,unused-ignore]
    """Gives the application a better label than `django`."""

    name = "crdtpubsub.django"
    label = "crdtpubsub"
