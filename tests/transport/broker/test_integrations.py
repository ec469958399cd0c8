"""What the integrations and the probes report about a broker."""

import asyncio
import runpy
from functools import partial
from io import StringIO

import pytest

for needed in ("channels", "prometheus_client"):
    pytest.importorskip(needed)

import django  # noqa: E402
from django.core.management import call_command  # noqa: E402

from crdtpubsub import Node  # noqa: E402
from crdtpubsub.django import ChannelLayer  # noqa: E402
from crdtpubsub.metrics import NodeCollector  # noqa: E402
from crdtpubsub.testing import private_cluster  # noqa: E402
from tests.integrations.django import settings  # noqa: E402
from tests.support.brokers import linked  # noqa: E402
from tests.support.coroutines import async_test  # noqa: E402
from tests.support.nodes import WAIT_S, until  # noqa: E402
from tests.support.processes.cluster import ROOT  # noqa: E402
from tests.transport.broker.helpers import only  # noqa: E402

pytestmark = [pytest.mark.net, only("redis")]


@pytest.fixture(autouse=True)
def _variable(broker):
    with private_cluster(), pytest.MonkeyPatch.context() as patch:
        patch.setenv("CRDTPUBSUB_BROKER", broker.url)
        patch.setenv("DJANGO_SETTINGS_MODULE", settings.__name__)
        yield


@async_test
async def test_django_names_its_broker(broker):
    django.setup()
    by_variable, by_config, output = ChannelLayer(), ChannelLayer(broker=broker.url), StringIO()
    await by_config.group_add("room", channel := await by_config.new_channel())
    await by_variable.group_send("room", {"type": "hello"})
    assert await asyncio.wait_for(by_config.receive(channel), WAIT_S) == {"type": "hello"}
    await asyncio.to_thread(call_command, "check_channel_layer", stdout=output)
    assert "runs consumers" in output.getvalue()
    assert f"all use the broker {broker.url}" in output.getvalue()


@async_test
async def test_outage_shows_in_the_gauge_and_fails_only_the_readiness_probe(broker):
    def gauge(**options):
        metrics = NodeCollector(node, **options).collect()
        (metric,) = [x for x in metrics if x.name == "crdtpubsub_broker_disconnected"]
        return [sample.value for sample in metric.samples]

    async def status(path):
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        writer.write(f"GET {path} HTTP/1.0\r\n\r\n".encode())
        response = await reader.read()
        writer.close()
        return int(response.split()[1])

    probe = runpy.run_path(str(ROOT / "examples/app.py"))["probe"]
    async with (
        Node.from_env() as node,
        Node.from_env() as other,
        await asyncio.start_server(partial(probe, node), "127.0.0.1", 0) as server,
    ):
        await linked(node, other)
        await until(lambda: gauge(all_workers=True) == [0, 0])
        broker.kill()
        await until(lambda: gauge() == [1])
        assert gauge(all_workers=True) == [1]
        assert (await status("/live"), await status("/ready")) == (200, 503)
        broker.start()
        await until(lambda: gauge() == [0])
        assert await status("/ready") == 200


@async_test
async def test_private_cluster_ignores_the_variable():
    with private_cluster():
        assert not (await Node.shared()).endpoint.startswith("via://")
    assert (await Node.shared()).endpoint.startswith("via://")
