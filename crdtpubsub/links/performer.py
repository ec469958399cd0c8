"""Performs the engine's effects for both drivers: real sockets and the simulator.

engine --effects--> Performer --messages--> Sender --frames--> transport
                              --the rest--> Driver: dialling, clients, reports
"""

from __future__ import annotations

from typing import Any, Protocol

from crdtpubsub.engine import effects as ef
from crdtpubsub.engine.engine import Engine
from crdtpubsub.links.outbox import CONFIRMED, URGENT
from crdtpubsub.links.sender import Sender
from crdtpubsub.names import NodeId
from crdtpubsub.wire.limits import U32_MAX
from crdtpubsub.wire.messages import Addressed, Age, Taken

__all__ = ["Driver", "Performer"]


class Driver(Protocol):
    """What differs between a real node and a simulated one. `Performer` calls it under the lock."""

    def dial(self, effect: ef.Connect | ef.Redial | ef.Disconnect) -> None:
        """Open, renew or close a connection. Call `Sender.add` for one that can be opened."""
        ...

    def deliver(self, effect: ef.Deliver) -> None:
        """Queue a message for clients. If it has a counter, call `Engine.answered`."""
        ...

    def deliver_run(self, effect: ef.DeliverRun) -> None:
        """Queue several messages for the same clients."""
        ...

    def on_reply(self, effect: ef.Replied) -> None:
        """Hand over the reply to a request, and call `Engine.answered`."""
        ...

    def on_settled(self, effect: ef.Settled) -> None:
        """Report the outcome of a confirmed message on one node."""
        ...

    def on_changed(self, effect: ef.Changed) -> None:
        """Report changes of members to watchers."""
        ...

    def on_exited(self, effect: ef.Exited) -> None:
        """Notify a client that its membership was ended by others."""
        ...

    def on_progress(self, effect: ef.Agreed | ef.Bind | ef.Release) -> None:
        """Wake callers that wait for peers to connect, to synchronise, or to acknowledge."""
        ...

    def report(self, effect: ef.Gap | ef.Limited | ef.Noted | ef.PeerChanged) -> None:
        """Report an event to the application or the operator."""
        ...


class Performer:
    """Queues what the engine sends, and hands everything else to the driver, in order."""

    def __init__(self, engine: Engine, sender: Sender[Any], driver: Driver) -> None:
        self.taken: dict[str, Taken] = {}  # endpoint -> the latest unsent acknowledgement
        self._engine = engine
        self._sender = sender
        self._driver = driver
        sender.terms = self._terms
        sender.age = self._age

    def perform(self) -> list[ef.Effect]:
        """Perform and return the engine's pending effects. The caller holds the lock."""
        engine, sender, driver = self._engine, self._sender, self._driver
        effects = engine.take()
        for effect in effects:
            match effect:
                case ef.Send():
                    self._send(effect)
                case ef.Release():
                    sender.release(effect.endpoint, effect.link, effect.seq)
                    driver.on_progress(effect)
                case ef.Deliver():
                    driver.deliver(effect)
                    if effect.sender == engine.me:  # a local delivery settles at once
                        effects += engine.take()
                case ef.DeliverRun():
                    driver.deliver_run(effect)
                case ef.Replied():
                    driver.on_reply(effect)
                case ef.Settled():
                    driver.on_settled(effect)
                case ef.Changed():
                    driver.on_changed(effect)
                case ef.Exited():
                    driver.on_exited(effect)
                case ef.Greet():
                    sender.greet(effect.endpoint, effect.to, sender.encoder.message(effect.message))
                case ef.Bind():
                    sender.bind(effect.endpoint, effect.node_id)
                    driver.on_progress(effect)
                case ef.Connect() | ef.Redial():
                    driver.dial(effect)
                case ef.Disconnect():
                    sender.shut(effect.endpoint)
                    driver.dial(effect)
                case ef.Agreed():
                    driver.on_progress(effect)
                case ef.Gap() | ef.Limited() | ef.Noted() | ef.PeerChanged():
                    driver.report(effect)
        return effects

    def send_taken(self) -> None:
        """Queue the pending acknowledgement for each peer. The caller holds the lock."""
        while True:  # see `Mailbox.take_many` for why the condition is inside the loop
            if not self.taken:
                break
            endpoint, message = self.taken.popitem()
            self._sender.put_urgent(endpoint, self._sender.encoder.message(message))

    def _send(self, effect: ef.Send) -> None:
        sender, message = self._sender, effect.message
        if isinstance(message, Taken):
            self.taken.update(dict.fromkeys(effect.endpoints, message))
            return
        record = sender.encoder.message(message)
        if isinstance(message, URGENT):
            for endpoint in effect.endpoints:
                sender.put_urgent(endpoint, record)
        elif isinstance(message, CONFIRMED):
            since, max_age_ms = 0.0, 0
            if isinstance(message, Addressed):
                since, max_age_ms = message.since, message.max_age_ms
            for endpoint in effect.endpoints:
                sender.put_confirmed(endpoint, record, since or sender.clock(), max_age_ms)
        else:
            for endpoint in effect.endpoints:
                sender.put_gossip(endpoint, record)

    def _terms(self, node_id: NodeId) -> bytes | None:
        terms = self._engine.terms(node_id)
        return None if terms is None else self._sender.encoder.message(terms)

    def _age(self, node_id: NodeId, waited_ms: int, max_ms: int) -> bytes | None:
        if not self._engine.knows_age(node_id):
            return None
        waited_ms, max_ms = min(waited_ms, U32_MAX), min(max_ms, U32_MAX)
        return self._sender.encoder.message(Age(waited_ms, max_ms))
