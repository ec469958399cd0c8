"""A router without an engine."""

from random import Random
from types import SimpleNamespace

from crdtpubsub._crdt.memberset import MemberSet
from crdtpubsub._protocol.engine.messaging.queue_groups import Grade, RoundRobin
from crdtpubsub._protocol.engine.messaging.routes import Router
from crdtpubsub.names import NodeId

A, B, C = (NodeId(letter * 32) for letter in "abc")


def turns(seed: int = 1) -> RoundRobin:
    return RoundRobin(Random(seed), lambda _: Grade.GOOD)


def routed() -> tuple[MemberSet, Router]:
    members = MemberSet(A)
    all_linked = SimpleNamespace(
        is_visible=lambda _: True,
        link_of=lambda owner: f"tcp://{owner[0]}:1",
        is_held=lambda _: False,
        doubts=SimpleNamespace(keeps_log=False),
    )
    router = Router(members, all_linked, turns(), ())
    return members, router
