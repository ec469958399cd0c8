"""Keeps a broker's password out of Django's error mails and debug page, which show the settings.

Django hides a setting by its name, which covers `secret` but not `broker`.
"""

from typing import Any

from channels.exceptions import InvalidChannelLayerError
from django.conf import settings

from crdtpubsub import ConfigError
from crdtpubsub._api.for_integrations import read_broker


class _Rejected(str):
    """Replaces a rejected URL with the reason, which the next attempt then raises too."""

    __slots__ = ()


def reject_password_in_settings(options: dict[str, Any]) -> None:
    """Raise if the `broker` among a layer's options is from `CHANNEL_LAYERS`, and has a password.

    Django reports this error too. So the URL is first removed from the settings, and from
    `options`, which the debug page shows as a local variable.
    """
    if not options.get("broker") or not settings.configured:
        return
    configs = [
        layer["CONFIG"]
        for layer in getattr(settings, "CHANNEL_LAYERS", {}).values()
        if layer.get("CONFIG", {}).get("broker") == options["broker"]
    ]
    if configs and (problem := _problem_of(options["broker"])):
        for config in (*configs, options):
            config["broker"] = _Rejected(problem)
        raise InvalidChannelLayerError(f"CONFIG of CHANNEL_LAYERS: {problem}")


def _problem_of(broker: object) -> str | None:
    if isinstance(broker, _Rejected):
        return broker
    try:
        urls = read_broker(broker)
    except ConfigError as error:  # a URL that cannot be read may have a password too
        return str(error)
    if any(url.has_password for url in urls):
        return (
            "broker must not contain a password or a token, because Django's error reports show "
            "it; set the environment variable CRDTPUBSUB_BROKER instead, or use password_file= in "
            "the URL"
        )
    return None
