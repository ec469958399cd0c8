"""Django's error reports show no password of a broker."""

import sys

import django
import pytest
from channels.exceptions import InvalidChannelLayerError
from channels.layers import get_channel_layer
from django.apps import apps
from django.test import override_settings
from django.views.debug import ExceptionReporter

from crdtpubsub.django import ChannelLayer
from tests.integrations.django.helpers import both_layers

PASSWORD = "".join(reversed("2retnuh"))  # the debug page shows this source code


def layer_with(broker, backend="ChannelLayer"):
    django.setup()
    config = {"broker": broker.format(PASSWORD)}
    layer = {"BACKEND": f"crdtpubsub.django.{backend}", "CONFIG": config}
    return override_settings(CHANNEL_LAYERS={"default": layer}, DEBUG=True)


def reports_of_first_use():
    try:
        get_channel_layer()
    except InvalidChannelLayerError:
        reporter = ExceptionReporter(None, *sys.exc_info())
        return reporter.get_traceback_text() + reporter.get_traceback_html()
    raise AssertionError("the layer has accepted the URL")


@both_layers
@pytest.mark.parametrize(
    "broker",
    [
        "redis://:{}@localhost",
        "redis://localhost?password={}",
        "unix://ann:{}@/run/redis.sock",
        "rediss://localhost?ssl_certfile=a.pem&ssl_password={}",
        "redis+sentinel://localhost/0/main?sentinel_password={}",
        "nats://{}@localhost",
        "nats://localhost:1,nats://ann:{}@localhost:2",
        "redis://:{}@localhost:no-port",
    ],
)
def test_password_is_rejected_and_the_report_of_that_hides_it(broker, backend):
    with layer_with(broker, backend):
        assert PASSWORD not in reports_of_first_use()
        advice = "with a port from 1" if "no-port" in broker else "CRDTPUBSUB_BROKER"
        with pytest.raises(InvalidChannelLayerError, match=advice):
            get_channel_layer()


def test_installed_app_hides_a_password_before_the_first_use():
    with layer_with("redis://:{}@localhost"):
        apps.get_app_config("crdtpubsub").ready()
        reporter = ExceptionReporter(None, ValueError, ValueError("an unrelated bug"), None)
        assert PASSWORD not in reporter.get_traceback_text()
        with pytest.raises(InvalidChannelLayerError, match="CRDTPUBSUB_BROKER"):
            get_channel_layer()


@pytest.mark.parametrize(
    "broker", ["redis://localhost", "redis://ann@localhost", "nats://ann@localhost?password_file=p"]
)
def test_url_without_a_password_is_accepted(broker):
    with layer_with(broker):
        assert isinstance(get_channel_layer(), ChannelLayer)
