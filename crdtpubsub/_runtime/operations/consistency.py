"""Accesses the engine for the calls that wait until other nodes know a change of members.

- A *token* names changes of members, so that another node can wait until it has seen them.
- A peer is *silent* if it has not acknowledged a join in time. Later joins do not wait for it
  until it answers.
- Member lists may fail to converge with `unlinked_peers` and `nodes_at_member_limit`.
"""

from collections.abc import Collection

from crdtpubsub._crdt.token import Token
from crdtpubsub._protocol.engine.replication.join_acks import Round
from crdtpubsub._protocol.engine.replication.silent_peers import SILENT_S as SILENT_S  # noqa: PLC0414
from crdtpubsub._protocol.engine.replication.writer import LocalWriter
from crdtpubsub._runtime.core import Core
from crdtpubsub.names import NodeId


class Consistency:
    def __init__(self, core: Core) -> None:
        self._core = core

    # ---------------------------------------------------------------- tokens

    def token(self, scope: str) -> Token | None:
        """Return a token for this node's changes that some peer has not confirmed yet.

        Return None if they do not fit in a token. Also send the changes to the peers at once, since
        another node may soon wait for them.
        """
        tokens = self._core.engine.seen_tokens

        def command(writer: LocalWriter) -> Token | None:
            token = tokens.token(scope)
            writer.pushes.push_pending(scope)
            return token

        return self._core.write(command, lambda: tokens.token(scope))

    def all_changes(self, scope: str) -> Token:
        self._core.status.check()
        return self._core.mutate(lambda: self._core.engine.seen_tokens.all_changes(scope))

    def membership_token(self, scope: str, channel: str, owner: NodeId, client: str) -> Token:
        """Return a token for one membership as it is now; an empty token if there is none."""
        with self._core.lock:
            return self._core.engine.seen_tokens.membership(scope, channel, owner, client)

    def fits_into_message(self, token: Token, scope: str) -> bool:
        return self._core.read(
            lambda: self._core.engine.seen_tokens.fits_into_message(token, scope)
        )

    # ---------------------------------------------------------------- subscribers and silent peers

    def silent_peers(self) -> set[NodeId]:
        engine = self._core.engine
        return set(filter(engine.is_visible, engine.replication.silent.ids.copy()))

    def ask_silent(self) -> None:
        """Send the silent peers a question, whose answer shows that they have recovered."""
        self._core.write(lambda _: self._core.engine.seen_tokens.ask_silent(), lambda: None)

    def skip_if_silent(self, node_ids: Collection[NodeId], waited_s: float) -> None:
        def command(writer: LocalWriter) -> None:
            wait_began_at = writer.cluster.clock.monotonic - waited_s
            writer.silent.skip(node_ids, wait_began_at)

        self._core.write(command, lambda: None)

    def round_of_all_joins(self, scope: str, exact_client: str | None = None) -> Round | None:
        """Return the round in which peers acknowledge all joins so far; None if they have."""

        def command(writer: LocalWriter) -> Round | None:
            last_seq = writer.scopes[scope].members.next_seq - 1
            return writer.join_acks.request(scope, last_seq, exact_client=exact_client)

        return self._core.write(command, lambda: None)

    # ---------------------------------------------------------------- why member lists may differ

    def unlinked_peers(self) -> set[NodeId]:
        peers = self._core.engine.peers
        return self._core.read(lambda: {x.node for x in peers() if x.up and not x.linked})

    def nodes_at_member_limit(self) -> set[NodeId]:
        engine = self._core.engine
        members_max = self._core.config.owner_members_max

        def query() -> set[NodeId]:
            return {
                owner
                for members in map(engine.member_set, engine.scopes())
                for owner in members.owners()
                if members.size(owner) >= members_max
            }

        return self._core.read(query)
