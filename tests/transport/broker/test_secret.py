"""What the broker and its other clients can do to a cluster."""

import pytest

from crdtpubsub import Node
from tests.support.brokers import Broker, brokered, linked
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, joined, message, nothing_before, until
from tests.transport.broker.helpers import counted, only

pytestmark = pytest.mark.net

OLD, NEW = "the old secret of this test", "the new secret of this test"


@pytest.fixture
def tapped():
    """Yield a URL, and functions to start recording, to return the record, and to publish."""
    with Broker("redis") as broker:
        client = pytest.importorskip("redis").from_url(broker.url)
        with client, client.pubsub() as tap:

            def listen():
                tap.psubscribe("*")
                tap.get_message(timeout=WAIT_S)

            def recorded():
                client.publish("end", "")
                items = ((item["channel"], item["data"]) for item in tap.listen())
                return [*iter(items.__next__, (b"end", b""))]

            yield broker.url, listen, recorded, client.publish


@async_test
async def test_broker_sees_no_content_and_replays_deliver_nothing(tapped):
    url, listen, recorded, publish = tapped
    async with brokered(url, secret=OLD) as [reader]:
        client = await joined(reader, "annabelle", "boardroom")
        listen()
        async with Node(broker=url, secret=OLD) as writer:
            await writer.publish("boardroom", "confidential")
            assert (await message(client)).data == "confidential"
            await linked(reader, writer)
            seen = recorded()
            for text in ("confidential", "annabelle", "boardroom", "via://"):
                assert not any(text.encode() in subject + data for subject, data in seen)
            for subject, data in filter(all, seen):  # the test of the count is empty
                publish(subject, data)
                publish(subject, data[:-1] + bytes([data[-1] ^ 1]))
            await until(lambda: counted("replayed", reader, writer) >= len(seen))
            await until(lambda: counted("foreign", reader, writer) >= len(seen))
            await nothing_before(client, writer)


@pytest.mark.parametrize("secret", [None, OLD])
@async_test
async def test_foreign_messages_are_counted_and_dropped(tapped, secret):
    url, listen, recorded, publish = tapped
    async with brokered(url, secret=secret) as [node]:
        listen()
        async with Node(broker=url, secret=secret) as other:
            await linked(node, other)
            [subject] = {subject for subject, _ in recorded() if subject.endswith(b".all")}
            foreign = [
                b"",
                b"{}",
                b"\xc5C",
                b"\xc5Cx\ny\n\nnew",
                b"\xc5R\n\xff",
                b"\xc5S",
                b"\xc5K",
            ]
            for data in foreign:
                publish(subject, data)
            await until(lambda: counted("foreign", node) == len(foreign))
            await nothing_before(await joined(node, "ann"), other)
            assert not node.stats().counters["internal_errors"]


@only("nats")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("ours", "theirs", "warning"),
    [(OLD, None, "no secret"), (OLD, NEW, "another secret"), (None, OLD, "a secret, and this")],
)
@async_test
async def test_node_with_another_secret_gets_no_answer(broker, ours, theirs, warning, caplog):
    async with brokered(broker.url, secret=ours) as [node]:
        async with Node(broker=broker.url, secret=theirs, wait_for_peers=False) as stranger:
            await until(lambda: counted("foreign", node) >= 3)
            assert node.peers() == stranger.peers() == ()
            assert not node.stats().counters["transport_frames_out"]
        await until(lambda: f"a node on {broker.url} uses {warning}" in caplog.text)


@only("redis")
@pytest.mark.slow
@pytest.mark.parametrize("secrets", [(OLD, [OLD, NEW]), ([OLD, NEW], [NEW, OLD])])
@async_test
async def test_steps_of_a_key_rotation_share_a_cluster(broker, secrets):
    one, other = (Node(broker=broker.url, secret=secret) for secret in secrets)
    async with one, other:
        await linked(one, other)
        await nothing_before(await joined(one, "ann"), other)
