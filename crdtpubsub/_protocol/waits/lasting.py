"""The waits of a call that adds or deletes a lasting channel.

Both change only the adds that this node has seen, so a new node first learns the channels of its
peers and of its state directory. Both then wait until the peers have the change, so that the
process may end.
"""

from contextlib import closing
from typing import Final

from crdtpubsub._crdt.token import Writes
from crdtpubsub._protocol.delivery.dispatcher import Dispatcher
from crdtpubsub._protocol.waits.directory import directory_loaded
from crdtpubsub._protocol.waits.members import HOLDERS, MemberWait
from crdtpubsub._protocol.waits.steps import Steps, yield_until
from crdtpubsub.errors import ConfigError, StorageError
from crdtpubsub.names import NodeId

WAIT_MAX_S: Final = 10.0
"""The limit for learning the channels, and again for the confirmations."""


class LastingCall:
    def __init__(self, dispatcher: Dispatcher, scope: str, channel: str) -> None:
        self._dispatcher = dispatcher
        self._engine = dispatcher.engine
        self._scopes = dispatcher.engine.replication.scopes
        self._scope = scope
        self._channel = channel
        self.writes: tuple[Writes, ...] = ()
        self._unlearned: list[NodeId] = []

    def add_and_wait(self) -> Steps:
        self.check_add()
        yield from self._meet_holders()
        yield from self.load("Nothing was changed")
        self.add()
        yield from self.confirm(WAIT_MAX_S)

    def _meet_holders(self) -> Steps:
        until = self._dispatcher.clock() + WAIT_MAX_S
        discovery = MemberWait(self._dispatcher, HOLDERS, self._scope)
        yield from discovery.steps(WAIT_MAX_S)
        if discovery.blocking:
            self._engine.on_removal_timed_out(self._scope)
        yield from self.learn(until)

    def learn(self, until: float) -> Steps:
        repairs = self._scopes[self._scope].lasting.repairs
        if awaited := set(repairs.unsynced()):
            clock = self._dispatcher.clock
            yield from yield_until(clock, until, lambda: awaited.isdisjoint(repairs.unsynced()))
            self._unlearned = sorted(awaited.intersection(repairs.unsynced()))

    def load(self, outcome_of_failure: str) -> Steps:
        try:
            yield from directory_loaded(self._dispatcher, [self._scope])
        except StorageError as error:
            raise with_outcome(error, outcome_of_failure) from None

    def check_add(self) -> None:
        if self._engine.sharded_state(self._scope) is not None:
            raise ConfigError(
                f"outlives_node=True needs an unsharded scope, but {self._scope!r} is sharded and "
                f"has no list of channels; add {self._channel!r} to another, such as the default"
            )
        self._scopes[self._scope].lasting.store.check_room(self._channel)

    def add(self) -> None:
        self.check_add()
        self.writes = self._scopes[self._scope].lasting.add(self._channel)

    def delete(self) -> None:
        self.writes = self._scopes[self._scope].lasting.delete(self._channel)
        if self._unlearned:
            names = ", ".join(self._engine.names_of(self._unlearned))
            text = f"{self._channel!r} may stay: the lasting channels of {names} have not arrived"
            self._engine.cluster.report("removal_incomplete", text, subject=self._unlearned[0])

    def confirm(self, timeout_s: float) -> Steps:
        """Wait until each holder has the change or is silent. Call this in the change's step."""
        if not self.writes:
            return
        clock = self._dispatcher.clock
        confirmations = self._scopes[self._scope].lasting.confirmations
        silent = self._engine.replication.silent.ids
        asked = confirmations.ask_about_last_change(self._engine.queries, self.writes)

        def is_over() -> bool:
            return all(peer.node in silent for peer in confirmations.update_lacking(asked))

        with closing(asked.query):
            yield from yield_until(clock, clock() + timeout_s, is_over)
            for peer in confirmations.update_lacking(asked):
                text = (
                    f"{peer.name} has not confirmed the change of the lasting channel "
                    f"{self._channel!r}; it gets the change later, from any node that has it"
                )
                self._engine.cluster.report("lasting_unconfirmed", text, subject=peer.node)


def with_outcome(error: StorageError, outcome: str) -> StorageError:
    return StorageError(path=error.path, reason=error.reason, advice=f"{error.advice}. {outcome}")
