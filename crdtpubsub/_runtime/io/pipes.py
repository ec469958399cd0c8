"""The pipes of a real node. Whoever takes the node's lock first merges this node's pipe."""

import os
from functools import partial
from typing import Final

from crdtpubsub._protocol.engine import events as ev
from crdtpubsub._runtime.core import Core
from crdtpubsub._runtime.io.loop_pollers import LoopPollers
from crdtpubsub._runtime.io.pipe_poller import PipePoller
from crdtpubsub._transport.pipe_exchange import PipeExchange
from crdtpubsub._transport.zmq import ZmqTransport
from crdtpubsub._util.system import monotonic

MERGE_ATTEMPTS: Final = 2
"""A merge is repeated after an error, which may be a signal handler's. Then its entries count as
damaged, or they would fail every later call."""


class NodePipes:
    """Implements `PipeEnds`. Only the I/O thread opens and closes pipes."""

    def __init__(self, core: Core, transport: ZmqTransport, endpoint: str) -> None:
        """Raise `OSError` if this node cannot have a pipe."""
        self._core = core
        self.transport = transport
        self._pid = os.getpid()
        self._failed_merges = 0
        self.exchange = PipeExchange(endpoint, transport.selector, self._on_opened)
        self._own = self.exchange.own
        self._of_peers = self.exchange.of_peers
        self.poller = PipePoller(core, self._own, transport.selector)
        self.loop_pollers = LoopPollers(core, self._own, self.poller)
        self._carrier = core.performer.use_pipes(self)
        core.lock.catch_up_when(self._own.unread, self._merge)

    def shut_down(self) -> None:
        self._core.lock.stop_catching_up()
        with self._core.lock:
            self.poller.stop()
            self.exchange.close()
        self.loop_pollers.stop()

    def free_descriptors(self) -> bool:
        with self._core.lock:
            return self.exchange.drop_all()

    # ---------------------------------------------------------------- the pipes of peers

    def open(self, endpoint: str) -> None:
        if self.exchange.may_fetch(endpoint, self._core.config.pipe_peers_max):
            self._core.wakeups.call_soon("pipes", partial(self._fetch, endpoint))

    def _fetch(self, endpoint: str) -> None:
        if self.exchange.may_fetch(endpoint, self._core.config.pipe_peers_max):
            self.exchange.fetch(endpoint)

    def _on_opened(self, endpoint: str) -> None:
        self._core.wakeups.call_soon("pipes", partial(self._core.handle, ev.PipeOpened(endpoint)))

    def close(self, endpoint: str) -> None:
        drop = partial(self.exchange.drop, endpoint)
        self._core.wakeups.call_soon("pipes", partial(self._core.run_locked, drop))

    def write(self, endpoint: str, entry: bytes, generation: int) -> bool:
        pipe = self._of_peers.get(endpoint)
        return pipe is not None and pipe.write(entry, generation)

    def write_probe(self, endpoint: str, entry: bytes, nonce: int) -> bool:
        pipe = self._of_peers.get(endpoint)
        return pipe is not None and pipe.write_probe(entry, nonce)

    def end_writes(self) -> None:
        # Of two nodes that subscribe at once, one must list the other afterwards. But a processor
        # may load its own flag ahead of its store to the other's. A read of the pipe keeps order.
        self._own.set_flag()

    # ---------------------------------------------------------------- this node's pipe

    def shows_nonce(self, nonce: int) -> bool:
        return self._own.shows_nonce(nonce)

    def set_generation(self, generation: int) -> None:
        self._own.set_generation(generation)

    def _merge(self) -> None:
        core = self._core
        if os.getpid() != self._pid:  # a forked child must not take the entries of its parent
            core.lock.stop_catching_up()
            return
        if data := self._own.read():
            bells_before = len(core.wakeups.to_wake)
            try:
                self._apply(data)
            except BaseException:
                self._failed_merges += 1
                core.recover()
                core.wake_io_thread_for_deferred()
                raise
            self._failed_merges = 0
            self._on_applied(has_news=len(core.wakeups.to_wake) > bells_before)
        self._own.on_merged()

    def _apply(self, data: bytes) -> None:
        if self._failed_merges < MERGE_ATTEMPTS:
            self._carrier.merge(data)
        else:
            self._core.engine.handle(ev.PipeDamaged("their merge has failed twice"), monotonic())
        self._core.perform()

    def _on_applied(self, *, has_news: bool) -> None:
        core = self._core
        wakeups = core.wakeups
        self.poller.on_merged(has_news=has_news)
        wakeups.bell.count_ring()
        # The holder of the lock may be a mere read, which neither rings bells nor sends frames.
        must_ring = wakeups.has_waiters() and not self.loop_pollers.is_merging_here()
        has_earlier_timer = wakeups.sleeping and core.engine.next_flush() < wakeups.sleep_until
        if must_ring or has_earlier_timer or wakeups.soon or core.sender.to_drain:
            core.wake_io_thread_for_deferred()
