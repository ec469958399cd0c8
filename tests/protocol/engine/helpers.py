"""Helpers that drive an engine directly, with made-up messages from its peers."""

import random
from collections.abc import Callable

from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.engine.replication.replication import LocalClients
from crdtpubsub._protocol.engine.replication.writer import LocalWriter
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub._protocol.wire.envelope import envelope_of
from crdtpubsub._protocol.wire.messages import ANYBODY, Frame, Header, NodeInfo
from crdtpubsub.names import DEFAULT_SCOPE, NodeId

ME, PEER, OTHER = (NodeId(f"{number:032x}") for number in (1, 2, 3))
OWN_ENDPOINT, PEER_ENDPOINT = "tcp://127.0.0.1:1", "tcp://127.0.0.1:2"


Input = Frame | ev.Event | Callable[[LocalWriter], object]


def engine(clients: LocalClients | None = None) -> Engine:
    rng = random.Random(1)
    return Engine(ME, name="me", endpoint=OWN_ENDPOINT, rng=rng, now=0.0, clients=clients)


def feed(node: Engine, item: Input, now: float) -> None:
    """Pass a frame, an event or a local write to the engine."""
    if isinstance(item, Frame):
        node.receive(item, 100, now)
    elif callable(item):
        item(node.writer(now))
    else:
        node.handle(item, now)


def frame_from(
    by: NodeId,
    *messages: msg.Record,
    link: int = 1,
    seq: int = 0,
    to: NodeId = ME,
    published: int = 0,
    flags: int = 0,
) -> Frame:
    return Frame(Header(b"", by, to, link, seq, published, flags), messages)


def info_of(node_id: NodeId, endpoint: str) -> NodeInfo:
    return NodeInfo(node_id, "peer", endpoint, 0, (DEFAULT_SCOPE,))


def nonce_on(node: Engine, endpoint: str) -> int:
    """Return the nonce of the last HELLO that this node sent on a link."""
    hellos = [e.record for e in node.take() if isinstance(e, ef.Greet) and e.endpoint == endpoint]
    (hello,) = [m for m in hellos if isinstance(m, msg.Hello)]
    return hello.nonce


def linked(node: Engine, now: float = 0.1) -> None:
    """Connect both ways with `PEER`, whose next frame is number 2 on link 1."""
    info = info_of(PEER, PEER_ENDPOINT)
    node.receive(frame_from(PEER, msg.Hello(info, 7), to=ANYBODY), 100, now)
    node.handle(ev.LinkUp(PEER_ENDPOINT, 1), now)
    welcome = msg.Welcome(nonce_on(node, PEER_ENDPOINT), 8, info, ())
    node.receive(frame_from(PEER, welcome, seq=1), 100, now)
    (peer,) = node.peers()
    assert peer.linked
    node.take()


def run(node: Engine, since: float, for_s: float) -> list[ef.Effect]:
    """Tick the node at its deadlines for `for_s` seconds, and return the effects."""
    effects: list[ef.Effect] = []
    now = since
    while (now := max(now, node.next_deadline())) < since + for_s:
        node.handle(ev.Tick(), now)
        effects += node.take()
        now += 0.001
    return effects


def sent(node: Engine) -> list[msg.Record]:
    """Return the messages that this node sends to its peers now, in order."""
    return [effect.record for effect in node.take() if isinstance(effect, ef.Send)]


def batch(
    *payloads: bytes, channel: str = "room", client: str = "", max_age_ms: int = 0
) -> msg.Batch:
    """Return unconfirmed messages, as a peer sends them."""
    envelope = envelope_of(msg.MESSAGE, DEFAULT_SCOPE, channel, client, max_age_ms=max_age_ms)
    return msg.Batch((envelope,), payloads)


def publication(number: int) -> msg.Batch:
    return batch(str(number).encode())


def delivered(node: Engine) -> list[bytes]:
    return [
        payload
        for effect in node.take()
        if isinstance(effect, ef.Deliver)
        for _, start, end, clients in effect.segments
        if clients
        for payload in effect.batch.payloads[start:end]
    ]
