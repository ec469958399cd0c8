"""Asks peers whether they have seen a token, or hold the same members as this node."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from crdtpubsub.crdt.token import Token
from crdtpubsub.engine.replication.join_acks import HUNG_S as HUNG_S  # noqa: PLC0414
from crdtpubsub.engine.replication.join_acks import Round
from crdtpubsub.engine.replication.replication import Replication
from crdtpubsub.engine.replication.tokens import NO_LINK as NO_LINK  # noqa: PLC0414  (for `api/`)
from crdtpubsub.names import NodeId
from crdtpubsub.runtime.core import Core

NOT_HERE = "the changes have not arrived here yet"

Lacking = dict[str, tuple[str, str]]
"""Node id -> its name, and why it has not confirmed."""


class Consistency:
    def __init__(self, core: Core) -> None:
        self._core = core

    # ---------------------------------------------------------------- tokens

    def token(self, scope: str, *, exact: bool = False) -> Token | None:
        """See `SeenTokens.token`."""
        self._core.status.check()
        with self._core.lock:
            return self._core.engine.seen_tokens.token(scope, exact=exact)

    def push_pending_changes(self, scope: str) -> None:
        self._core.write(lambda writer: writer.push_pending_changes(scope), lambda: None)

    def tokens(self) -> list[Token]:
        with self._core.lock:
            engine = self._core.engine
            return [*filter(None, map(engine.seen_tokens.token, engine.scopes()))]

    def tokens_beyond_digests(self) -> list[Token]:
        with self._core.lock:
            return self._core.engine.seen_tokens.beyond_digests()

    def membership_token(self, scope: str, channel: str, owner: NodeId, client: str) -> Token:
        with self._core.lock:
            return self._core.engine.seen_tokens.membership(scope, channel, owner, client)

    def seen_here(self, token: Token) -> bool:
        self._core.status.check()
        with self._core.lock:
            self._core.engine.member_set(token.scope)  # raises if the scope is closed
            return self._core.engine.seen_tokens.seen(token)

    def ask(self, token: Token, query: int = 0) -> int:
        """Start a query about a token, or repeat one; return its number. Call `forget` after it."""
        return self._core.write(lambda _: self._core.engine.seen_tokens.ask(token, query), int)

    def forget(self, query: int) -> None:
        self._core.engine.seen_tokens.forget(query)

    def lacking(self, token: Token, query: int, enough: int | None, linked_only: bool) -> Lacking:
        """Return the nodes that have not seen the token; none once `enough` peers have."""
        engine = self._core.engine
        self._core.status.check()
        with self._core.lock:
            seen_here = self.seen_here(token)
            confirmed, reasons = engine.seen_tokens.answers(token, query)
            lacking: Lacking = {x: (engine.cluster.peers[x].name, reasons[x]) for x in reasons}
        if linked_only:
            lacking = {x: (name, why) for x, (name, why) in lacking.items() if why != NO_LINK}
        if enough is not None and len(confirmed) >= enough and seen_here:
            return {}
        if not seen_here:
            lacking[engine.me] = (self._core.status.name, NOT_HERE)
        if enough is not None and not lacking:
            lacking[""] = (f"{enough - len(confirmed)} more", "fewer peers are alive than wait=")
        return lacking

    def fits_into_message(self, token: Token, scope: str) -> bool:
        return self._core.read(
            lambda: self._core.engine.seen_tokens.fits_into_message(token, scope)
        )

    def hold_for_others(self, token: Token, query: int) -> None:
        """Have later messages wait for the token at the nodes that have not confirmed it."""
        barriers, seen_by = self._core.dispatcher.barriers, self._core.engine.seen_tokens.seen_by
        self._core.write(lambda _: barriers.add(token, seen_by(query)), lambda: None)

    def hung(self) -> set[NodeId]:
        """Return the live peers that subscribers do not wait for, until they answer."""
        engine = self._core.engine
        return set(filter(engine.is_visible, engine.replication.join_acks.hung.copy()))

    def ask_hung(self) -> None:
        self._core.write(lambda _: self._core.engine.seen_tokens.ask_hung(), lambda: None)

    def skip(self, node_ids: Collection[NodeId], waited_s: float) -> None:
        """Count these peers, and the open dials of the start, as hung, unless they are busy."""
        self._core.write(lambda x: x.join_acks.skip(node_ids, x.now - waited_s), float)

    def warn_unconfirmed(self, why: str) -> None:
        reporter = self._core.reporter
        if reporter.throttle.allows("changes_unconfirmed"):
            reporter.warn(f"some peers may list removed members for a little longer: {why}")

    def round_of_all_joins(self, scope: str) -> Round | None:
        def request(writer: Replication) -> Round | None:
            return writer.join_acks.request(scope, writer.scopes[scope].members.next_seq - 1)

        return self._core.write(request, lambda: None)

    def patience_s(self) -> float:
        """Return for how long a healthy peer may be silent, given the load of the cluster."""
        return self._core.write(lambda writer: writer.join_acks.patience_s(), lambda: HUNG_S)

    # ---------------------------------------------------------------- digests

    def request_digests(self, stamps: Mapping[str, int] | None = None) -> dict[str, int]:
        """Ask the peers for the digests of all scopes; return the stamp of each scope's request.

        With the `stamps` of an earlier call, ask only the peers that have not agreed since.
        """
        engine = self._core.engine

        def command(_: object) -> dict[str, int]:
            since = dict.fromkeys(engine.scopes(), 0) if stamps is None else stamps
            return {
                scope: engine.seen_tokens.request_digests(scope, since[scope])
                for scope in self._still_open(since)
            }

        return self._core.write(command, dict)

    def _still_open(self, scopes: Collection[str]) -> list[str]:
        return [scope for scope in self._core.engine.scopes() if scope in scopes]

    def out_of_sync(self, stamps: Mapping[str, int]) -> set[NodeId]:
        """Return the reachable peers that have not shown equal digests since `request_digests`."""
        self._core.status.check()
        with self._core.lock:
            differing = self._core.engine.seen_tokens.peers_out_of_sync
            return set().union(*[differing(x, stamps[x]) for x in self._still_open(stamps)])

    def unlinked(self, scopes: Collection[str]) -> set[NodeId]:
        """Return the live peers of these scopes that cannot be asked."""

        def query() -> set[NodeId]:
            peers = [peer for peer in self._core.engine.peers() if peer.up and not peer.linked]
            return {peer.node for peer in peers if any(x in scopes for x in peer.info.scopes)}

        return self._core.read(query)

    def overfull(self, scopes: Collection[str]) -> set[NodeId]:
        """Return the nodes that have `Config.owner_members_max` members in one of these scopes."""
        bound = self._core.config.owner_members_max

        def query() -> set[NodeId]:
            sets = map(self._core.engine.member_set, self._still_open(scopes))
            return {x for members in sets for x in members.owners() if members.size(x) >= bound}

        return self._core.read(query)
