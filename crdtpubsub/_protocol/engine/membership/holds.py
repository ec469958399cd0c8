"""Decides how long publications are held for a peer that has no link.

A hold ends with the next link, with the peer's process, or after `Config.resume_s`.
"""

from collections.abc import Callable, Mapping
from math import inf

from crdtpubsub._protocol.engine.effects import Effect, Guesses, Hold, Release, Resume
from crdtpubsub._protocol.engine.membership.peers import KnownPeer, PeerState
from crdtpubsub.config import Config
from crdtpubsub.names import NodeId


class Holds:
    def __init__(
        self,
        *,
        config: Config,
        peers: Mapping[NodeId, KnownPeer],
        emit: Callable[[Effect], None],
        on_release: Callable[[KnownPeer], None],
        guessed_until: Callable[[NodeId], dict[str, float]],
    ) -> None:
        self._config = config
        self._peers = peers
        self._emit = emit
        self._on_release = on_release
        self._guessed_until = guessed_until
        self.until: dict[NodeId, float] = {}

    def begin(self, peer: KnownPeer, now: float, replay_since: float = inf) -> None:
        self.until[peer.node] = now + self._config.resume_s
        self._emit(Hold(peer.node, replay_since))

    def renew(self, peer: KnownPeer, now: float) -> bool:
        """Start a new hold for an unlinked peer that sent a question; return whether one began.

        The question came over the peer's own connection, but the response needs this node's link.
        """
        if peer.linked or peer.node in self.until or peer.ended:
            return False
        self.begin(peer, now)
        return True

    def link_changed(self, peer: KnownPeer, now: float) -> None:
        if peer.linked:
            self.until.pop(peer.node, None)
            self._emit(Resume(peer.node))
        else:
            self.begin(peer, now)

    def on_ended(self, peer: KnownPeer) -> None:
        if peer.node in self.until:
            self._release(peer, self._guesses(peer))

    def on_purged(self, peer: KnownPeer) -> None:
        self._release(peer, self._guesses(peer) if peer.state is PeerState.LEFT else {})

    def expire(self, now: float) -> None:
        for node_id in [node_id for node_id, until in self.until.items() if now >= until]:
            self._release(self._peers[node_id], guesses={})

    def _guesses(self, peer: KnownPeer) -> Guesses:
        """Return the broadcasts that an ended peer got only because its members were unknown."""
        guessed_until = self._guessed_until(peer.node)
        if peer.state is PeerState.LEFT:  # its members have left about when this node learned them
            return guessed_until
        # The peer has crashed. Where its members are known by now, they may have missed messages.
        return {scope: until for scope, until in guessed_until.items() if until == inf}

    def _release(self, peer: KnownPeer, guesses: Guesses) -> None:
        """End a hold, and drop its publications. All but the `guesses` are reported as lost."""
        self.until.pop(peer.node, None)
        self._emit(Release(peer.node, guesses))
        self._on_release(peer)
