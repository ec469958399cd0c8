"""Reads tokens, and keeps track of the peers that are silent."""

from __future__ import annotations

from collections.abc import Collection

from crdtpubsub.crdt.token import Token
from crdtpubsub.engine.replication.join_acks import SILENT_S as SILENT_S  # noqa: PLC0414
from crdtpubsub.engine.replication.join_acks import Round
from crdtpubsub.engine.replication.writer import LocalWriter
from crdtpubsub.names import NodeId
from crdtpubsub.runtime.core import Core


class Consistency:
    def __init__(self, core: Core) -> None:
        self._core = core

    # ---------------------------------------------------------------- tokens

    def token(self, scope: str) -> Token | None:
        """See `SeenTokens.token`. The changes are pushed, since another node may await them."""
        tokens = self._core.engine.seen_tokens

        def command(writer: LocalWriter) -> Token | None:
            token = tokens.token(scope)
            writer.pushes.push_pending(scope)
            return token

        return self._core.write(command, lambda: tokens.token(scope))

    def all_changes(self, scope: str) -> Token:
        self._core.status.check()
        return self._core.read(lambda: self._core.engine.seen_tokens.all_changes(scope))

    def membership_token(self, scope: str, channel: str, owner: NodeId, client: str) -> Token:
        with self._core.lock:
            return self._core.engine.seen_tokens.membership(scope, channel, owner, client)

    def fits_into_message(self, token: Token, scope: str) -> bool:
        return self._core.read(
            lambda: self._core.engine.seen_tokens.fits_into_message(token, scope)
        )

    # ---------------------------------------------------------------- subscribers and silent peers

    def silent(self) -> set[NodeId]:
        """Return the live peers that subscribers do not wait for, until they answer."""
        engine = self._core.engine
        return set(filter(engine.is_visible, engine.replication.join_acks.silent.copy()))

    def ask_silent(self) -> None:
        self._core.write(lambda _: self._core.engine.seen_tokens.ask_silent(), lambda: None)

    def skip(self, node_ids: Collection[NodeId], waited_s: float) -> None:
        """Count these peers, and the pending dials, as silent, unless they are only busy."""

        def skip(writer: LocalWriter) -> None:
            writer.join_acks.skip(node_ids, writer.cluster.clock.monotonic - waited_s)

        self._core.write(skip, lambda: None)

    def round_of_all_joins(self, scope: str) -> Round | None:
        def request(writer: LocalWriter) -> Round | None:
            return writer.join_acks.request(scope, writer.scopes[scope].members.next_seq - 1)

        return self._core.write(request, lambda: None)

    # ---------------------------------------------------------------- why digests may differ

    def unlinked(self) -> set[NodeId]:
        """Return the live peers that cannot be asked."""
        peers = self._core.engine.peers
        return self._core.read(lambda: {x.node for x in peers() if x.up and not x.linked})

    def overfull(self) -> set[NodeId]:
        """Return the nodes that have `Config.owner_members_max` members in a scope."""
        engine, bound = self._core.engine, self._core.config.owner_members_max

        def query() -> set[NodeId]:
            sets = map(engine.member_set, engine.scopes())
            return {x for members in sets for x in members.owners() if members.size(x) >= bound}

        return self._core.read(query)
