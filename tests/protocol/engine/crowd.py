"""An engine that meets many made-up peers."""

import random

from crdtpubsub._protocol.engine import effects as ef
from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._protocol.engine.engine import Engine
from crdtpubsub._protocol.wire import messages as msg
from crdtpubsub._protocol.wire.messages import ANYBODY, NodeInfo
from crdtpubsub.config import Config
from crdtpubsub.names import DEFAULT_SCOPE, NodeId
from tests.protocol.engine.helpers import frame_from

ME = NodeId(f"{1:032x}")


def engine(config: Config | None = None, *seeds: str) -> Engine:
    return Engine(
        ME,
        name="me",
        endpoint="tcp://127.0.0.1:1",
        seeds=seeds,
        config=config,
        rng=random.Random(1),
        now=0.0,
    )


def node_id(number: int) -> NodeId:
    return NodeId(f"{number + 1000:032x}")


def at(number: int) -> str:
    return f"tcp://127.0.0.1:{number + 1000}"


def info_of(number: int, *, endpoint: str | None = None, scopes: int = 1) -> NodeInfo:
    names = (DEFAULT_SCOPE, *[f"{n:02}".ljust(255, "s") for n in range(scopes - 1)])
    return NodeInfo(node_id(number), "n" * 255, endpoint or at(number), 0, tuple(sorted(names)))


def meet(node: Engine, number: int, now: float, info: NodeInfo | None = None) -> bool:
    """Complete the handshake with node `number`; return whether the node was admitted."""
    info = info or info_of(number)
    node.receive(frame_from(info.node, msg.Hello(info_of(number), 7), to=ANYBODY), 100, now)
    node.handle(ev.LinkUp(at(number), number + 1), now)
    hellos = [
        effect.record
        for effect in node.take()
        if isinstance(effect, ef.Greet)
        and effect.endpoint == at(number)
        and isinstance(effect.record, msg.Hello)
    ]
    for hello in hellos[-1:]:
        node.receive(frame_from(info.node, msg.Welcome(hello.nonce, 8, info, ()), seq=1), 100, now)
    return info.node in [peer.node for peer in node.peers()]
