"""The lives this node knows and the links it has: tables, admission, state changes.

`Introduction` and `Liveness` work on this; the engine listens to what it says.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace

from crdtpubsub.config import Config
from crdtpubsub.engine.effects import (
    Cause,
    Connect,
    Disconnect,
    Effect,
    Greet,
    Limited,
    Noted,
    PeerChanged,
    Redial,
    Send,
)
from crdtpubsub.engine.membership.addresses import is_local
from crdtpubsub.engine.membership.detector import Detector
from crdtpubsub.engine.membership.observer import LinkObserver, MembershipObserver
from crdtpubsub.engine.membership.peers import (
    AddressBook,
    Candidate,
    Directory,
    Link,
    Peer,
    PeerState,
    Sign,
)
from crdtpubsub.engine.messaging.accounting import Inbound
from crdtpubsub.engine.rng import Rng
from crdtpubsub.names import NodeId
from crdtpubsub.wire.limits import RELAYS_MAX
from crdtpubsub.wire.messages import Accuse, Departed, Facts, Message, NodeInfo, Opinion

__all__ = ["Cluster"]

INTRODUCED_TO = 4
"""Each of them tells as many, and answers the newcomer with whom it knows itself."""
LEFT_MAX = 4096
FILES_CLOSED_S = 0.01
"""ZeroMQ closes the files of a link a little later than it is told."""
INCARNATION_JUMP_MAX = 2**20
"""What a life can say of itself anew while nobody hears it: 12 days of one a second."""
DENIALS_MAX = 2
"""So many answers of a life itself undo what was held of it by mistake."""


class Cluster:
    """Who is who. Effects go to `out`, in order."""

    def __init__(
        self,
        info: NodeInfo,
        seeds: tuple[str, ...],
        config: Config,
        rng: Rng,
        listener: MembershipObserver,
    ) -> None:
        self.me = info
        self.seeds = seeds
        self.config = config
        self.rng = rng
        self.listener = listener
        self.watchers: tuple[LinkObserver, ...] = ()
        self.out: list[Effect] = []
        self.counters: Counter[str] = Counter()
        self.detector = Detector(config, rng)
        self.peers: dict[NodeId, Peer] = {}  # in the order in which they were admitted
        self.met = 0  # how many ever were
        self._directory = Directory()  # of the peers
        self._up: tuple[NodeId, ...] | None = None
        self.links: dict[str, Link] = {}
        self.unopened: dict[str, float] = {}  # no files were left for them: when to try again
        self.nonces: dict[int, Link] = {}  # the same, by the nonce of their last handshake
        self.aliases: dict[str, NodeId] = {}  # a seed's address -> the life found there
        self.mine: set[str] = {info.endpoint}  # addresses that turned out to be my own
        self.candidates: dict[NodeId, Candidate] = {}
        self.left: dict[NodeId, float] = {}  # said goodbye: remembered until then
        self.departed: dict[NodeId, float] = {}  # those that were held, for longer: since when
        self.book = AddressBook(config.address_book_max)
        self.inbound = Inbound()
        self.refuted_at = float("-inf")
        self.news_at = float("-inf")  # when a life last came, went or was accused
        self.proved_by: NodeId | None = None  # who answered last, with a nonce of mine
        self._local = is_local(info.endpoint)

    # ---------------------------------------------------------------- reading

    def listed(self, node_id: NodeId) -> bool:
        """Whether members of that life are shown."""
        if node_id == self.me.node:
            return True
        peer = self.peers.get(node_id)
        return peer is not None and peer.up

    def link_of(self, node_id: NodeId) -> str | None:
        """The endpoint of my working link to that life, if there is one."""
        peer = self.peers.get(node_id)
        return peer.endpoint if peer is not None and peer.linked else None

    def at(self, endpoint: str) -> list[Peer]:
        """The lives that say they listen there."""
        return [self.peers[node_id] for node_id in self._directory.at(endpoint)]

    def up(self) -> tuple[NodeId, ...]:
        """The lives held alive or suspect, sorted; mine is not among them."""
        if self._up is None:  # asked several times an event, and changes once in a while
            self._up = tuple(sorted(node_id for node_id, peer in self.peers.items() if peer.up))
        return self._up

    def recount(self) -> None:
        """Who is up is asked anew: a change may have been broken into."""
        self._up = None

    def reachable(self) -> list[Peer]:
        """The same, as far as my own links reach, sorted."""
        return [self.peers[node_id] for node_id in self.up() if self.peers[node_id].linked]

    # ---------------------------------------------------------------- saying

    def send(self, node_ids: Iterable[NodeId], message: Message) -> None:
        """Say it to each that my links reach."""
        endpoints = [e for e in map(self.link_of, node_ids) if e is not None]
        if endpoints:
            endpoints.sort()
            self.out.append(Send(tuple(endpoints), message))

    def broadcast(self, message: Message) -> None:
        """Send a message to every peer that is alive and has a link."""
        self.send((peer.node for peer in self.reachable()), message)

    def greet(self, endpoint: str, to: NodeId, message: Message) -> None:
        """Send a message in a frame of its own."""
        self.out.append(Greet(endpoint, to, message))

    def count(self, path: str) -> None:
        """A rare path was taken."""
        self.counters[path] += 1

    def limit(self, what: str, *, whom: str) -> None:
        """Count and report that `whom` made something reach its limit."""
        self.counters[what] += 1
        self.out.append(Limited(what, whom))

    def noted(self, what: str, about: str, *, whom: str) -> None:
        """Count and report something unusual; `whom` is a life or an endpoint."""
        self.counters[what] += 1
        self.out.append(Noted(what, about, whom))

    def raise_incarnation(self, *, scopes: tuple[str, ...] | None = None) -> None:
        """Say something new of myself, to everybody."""
        self.me = replace(
            self.me,
            incarnation=self.me.incarnation + 1,
            scopes=self.me.scopes if scopes is None else scopes,
        )
        self.broadcast(Facts((self.me,)))

    def change_endpoint(self, endpoint: str) -> None:
        """Have others dial this node at `endpoint`."""
        self.mine.discard(self.me.endpoint)  # another machine may get that address
        self.mine.add(endpoint)
        self.disconnect(endpoint)
        self._local = is_local(endpoint)
        self.me = replace(self.me, endpoint=endpoint)
        self.raise_incarnation()
        for peer in self.peers.values():
            if peer.state is not PeerState.ALIVE and peer.endpoint in self.links:
                self.out.append(Redial(peer.endpoint))  # the connection has my old address

    # ---------------------------------------------------------------- links

    def connect(self, endpoint: str) -> Link | None:
        """The link to `endpoint`, dialled if there is none; None if that is this node itself."""
        if endpoint in self.mine:
            return None
        link = self.links.get(endpoint)
        if link is None:
            link = self.links[endpoint] = Link(endpoint)
            self.out.append(Connect(endpoint))
        return link

    def awaited(self) -> frozenset[str]:
        """Return the endpoints that are dialled, and where nobody has answered or refused yet."""
        unmet = [
            endpoint
            for endpoint, link in self.links.items()
            if not (link.up or link.refused or link.spare)
            and all(self.peers[node_id].up for node_id in self._directory.at(endpoint))
        ]
        known = self.links.keys() | self.aliases.keys() | self.mine
        return frozenset(unmet).union([seed for seed in self.seeds if seed not in known])

    def disconnect(self, endpoint: str) -> None:
        """Drop the link, unless it is to a seed: those are dialled for ever."""
        if endpoint in self.seeds and endpoint not in self.aliases and endpoint not in self.mine:
            return
        self._drop_link(endpoint)

    def _drop_link(self, endpoint: str) -> None:
        if (link := self.links.pop(endpoint, None)) is not None:
            self.nonces.pop(link.nonce, None)
            self.unopened.pop(endpoint, None)
            self.out.append(Disconnect(endpoint))

    def disconnect_if_idle(self, endpoint: str, *, down_is_idle: bool = False) -> None:
        """Drop the link if no life held and no candidate is dialled there."""
        wanted = any(peer.up or not down_is_idle for peer in self.at(endpoint)) or any(
            c.info is not None and c.info.endpoint == endpoint for c in self.candidates.values()
        )
        if not wanted:
            self.disconnect(endpoint)

    def make_room(self, endpoint: str, now: float) -> bool:
        """Open the link to `endpoint` in place of that to the peer that is down the longest.

        A seed gives way, too. If nobody is down, the next peer that goes down does.
        """
        down = [peer for peer in self.peers.values() if peer.state is PeerState.DOWN]
        ends = [(p.down_since, p.endpoint) for p in down if self._gives_way(p.endpoint)]
        self.unopened[endpoint] = now + FILES_CLOSED_S if ends else float("inf")
        if not ends:
            return False
        self.counters["links_freed"] += 1
        self._drop_link(min(ends)[1])
        return True

    def _gives_way(self, endpoint: str) -> bool:
        opened = endpoint in self.links and endpoint not in self.unopened
        return opened and not any(peer.up for peer in self.at(endpoint))

    def take_proof(self) -> NodeId | None:
        """Who answered me since this was last asked."""
        proved_by, self.proved_by = self.proved_by, None
        return proved_by

    def allows(self, node_id: NodeId, now: float) -> bool:
        """Whether that peer may ask for more just now; counted if not."""
        allowed = self.peers[node_id].allowance.allows(now)
        if not allowed:
            self.limit("over_budget", whom=node_id)
        return allowed

    def may_dial(self, endpoint: str) -> bool:
        """Whether somebody's word is enough to dial there.

        Whoever is dialled from elsewhere must not be led to the services of his own machine: a
        node that advertises a real address dials nobody on loopback or ipc, but for its seeds.
        """
        if self._local or endpoint in self.links or not is_local(endpoint):
            return True
        self.counters["loopback_refused"] += 1
        return False

    # ---------------------------------------------------------------- lives

    def learn_indirectly(
        self, info: NodeInfo | None, node: NodeId, said_by: NodeId, now: float
    ) -> None:
        """Take note of a node that a peer named. It becomes an unverified peer at most."""
        if node in self.left or node == self.me.node:
            return
        peer = self.peers.get(node)
        if peer is not None:
            # Its own fact is not taken from others: they could make one that it cannot outdo.
            if peer.state is PeerState.DOWN and now - peer.last_helped.get(said_by, -1e9) > 1.0:
                peer.last_helped[said_by] = now
                self.candidates[node] = Candidate(node, peer.info, said_by, now)
            return
        if (known := self.candidates.get(node)) is not None:
            known.info = known.info or info
            return
        if self._heard_enough(said_by):
            self.limit("candidates_refused", whom=said_by)
            return
        if info is not None and not self.may_dial(info.endpoint):
            info = None
        # The dial comes first; when it stays unanswered, who said it is asked to probe.
        delay_s = self.config.hello_interval_s if info is not None else 0.0
        self.candidates[node] = Candidate(node, info, said_by, now + delay_s)
        if info is not None:
            self.connect(info.endpoint)

    def _heard_enough(self, said_by: NodeId) -> bool:
        """Candidates have a limit, and one teller half of it: a liar leaves room for others."""
        most, heard = self.config.candidates_max, len(self.candidates)
        if heard >= most or 2 * heard < most:
            return heard >= most
        return 2 * sum(c.said_by == said_by for c in self.candidates.values()) >= most

    def verified(self, info: NodeInfo, now: float, *, relayed_by: NodeId | None = None) -> None:
        """Something of mine came back from that life: admit it, or hold it alive again."""
        if info.node in self.left or info.node == self.me.node:
            return
        candidate = self.candidates.pop(info.node, None)
        peer = self.peers.get(info.node)
        if peer is None:
            if not self._room_for(info):
                return
            self.met += 1
            peer = self.peers[info.node] = Peer(info.node, info, self.met)
            self._directory.put(info)
            self._up = None
            self.book.discard(info.endpoint)
            if self.may_dial(info.endpoint):
                self.connect(info.endpoint)
            if relayed_by is not None:
                peer.new = False
                self.counters["relay_admitted"] += 1
            self._compare_names(peer)
            self.listener.admitted(peer)
            self.out.append(PeerChanged(peer.node, peer.name, str(peer.state), peer.endpoint))
            if candidate is None:  # else who named it to me names it to others, too
                self._introduce(peer)
        self._reconcile(peer, info, now, relayed=relayed_by is not None)
        if not peer.up and self.may_dial(peer.endpoint):
            self.connect(peer.endpoint)  # it lost its link if it was down for long
        if relayed_by is None:
            peer.brought, peer.answered_at = 0, now
        else:
            peer.brought += 1
            peer.relayed_by = relayed_by
            peer.refusal_exempt = peer.refusal_exempt or not peer.linked
        if candidate is not None and candidate.info is not None:
            self.disconnect_if_idle(candidate.info.endpoint)  # a wrong address of it, perhaps
        peer.refused_by.clear()
        peer.replaced = peer.replaced and relayed_by is not None
        self.detector.clear(peer.node)
        self.move(peer, Sign.VERIFIED, now)

    def _compare_names(self, new: Peer) -> None:
        """Names are labels and decide nothing; but who reads them should know of a second one.

        A restarted process is no second one: the connection to its old life broke before.
        """
        same = [
            self.peers[node_id]
            for node_id in self._directory.named(new.name)
            if node_id != new.node
        ]
        same = [peer for peer in same if peer.linked and peer.state is PeerState.ALIVE]
        if same or new.name == self.me.name:
            other = min([peer.node for peer in same], default=self.me.node)
            self.noted("same_name", f"node {other} is also named {new.name}", whom=new.node)

    def _room_for(self, info: NodeInfo) -> bool:
        """Whether one more life may be held; one that is down gives way."""
        if len(self.peers) < self.config.peers_max:
            return True
        down = [peer for peer in self.peers.values() if peer.state is PeerState.DOWN]
        if down:
            longest = min(down, key=lambda peer: (peer.down_since, peer.node))
            self.limit("peers_replaced", whom=longest.node)
            self.purge(longest, remember=True)
            return True
        about = (
            f"node {info.name} at {info.endpoint} is not admitted: this node knows "
            f"{len(self.peers)} others, the limit of Config.peers_max"
        )
        self.noted("peers_full", about, whom=info.node)
        self.disconnect_if_idle(info.endpoint)
        return False

    def _introduce(self, peer: Peer) -> None:
        """Name a new life to some others at once: probes would, but only in their turn.

        To those that I have met since I told it whom I know: the others it dials by itself.
        """
        link = self.links.get(peer.endpoint)
        met = 0 if link is None else link.met
        others = []
        for other in reversed(self.peers.values()):
            if other.number <= met:
                break
            if other.linked and other.up:
                others.append(other.node)
        if others:
            some = self.rng.sample(others, min(INTRODUCED_TO, len(others)))
            self.send(some, Facts((peer.info,)))

    def _reconcile(self, peer: Peer, info: NodeInfo, now: float, *, relayed: bool) -> None:
        """An answer carries a fact, fresh: whatever is held, the life itself knows better.

        Less than what is held, more than once: somebody spoke in its name. Who is linked is
        believed to my face alone.
        """
        if info.incarnation >= peer.info.incarnation:
            if info is not peer.info:
                peer.denied = 0
            if relayed:
                self.learn(peer, info, now)
            elif info.incarnation > peer.info.incarnation:
                self._adopt(peer, info, now)
            return
        if relayed and peer.linked:
            return
        peer.denied += 1
        if peer.denied >= DENIALS_MAX:
            peer.denied = 0
            self.counters["fact_undone"] += 1
            self._adopt(peer, info, now)

    def learn(self, peer: Peer, info: NodeInfo, now: float) -> None:
        """A life's words about itself, as far as can be told; the newest hold."""
        ahead = info.incarnation - peer.info.incarnation
        if ahead > INCARNATION_JUMP_MAX:
            self.counters["fact_refused"] += 1
        elif ahead > 0:
            self._adopt(peer, info, now)

    def _adopt(self, peer: Peer, info: NodeInfo, now: float) -> None:
        old = peer.info
        if info.endpoint != old.endpoint and not self.may_dial(info.endpoint):
            return
        self._directory.drop(old)
        peer.info = info
        self._directory.put(info)
        if info.endpoint != old.endpoint:
            if peer.linked:
                peer.linked = False
                self.link_changed(peer, now)
            self.connect(info.endpoint)
            self.disconnect_if_idle(old.endpoint)
        self.listener.info_changed(peer, old, now)

    def move(self, peer: Peer, sign: Sign, now: float) -> None:
        """Let a sign act on a peer, and tell everybody who must know."""
        was_up, before = peer.up, peer.state
        if not peer.sign(sign):
            return
        self._up = None
        self.news_at = now
        if peer.state is PeerState.SUSPECT:
            self.detector.suspect(peer.node, now, nodes=len(self.up()) + 1)
            self.broadcast(Accuse(peer.node, peer.info.incarnation, Opinion.SUSPECT))
        elif peer.state is PeerState.DOWN:
            self._went_down(peer, sign, now)
        elif peer.state is PeerState.ALIVE and before is PeerState.DOWN:
            self.counters["returned"] += 1
        if peer.up != was_up:
            cause = Cause.NODE_UP if peer.up else Cause.NODE_DOWN
            if peer.state is PeerState.LEFT:
                cause = Cause.OP  # its clients left, all of them: it said so itself
            self.listener.state_changed(peer, was_up=was_up, cause=cause)
        self.out.append(PeerChanged(peer.node, peer.name, str(peer.state), peer.endpoint))

    def _went_down(self, peer: Peer, sign: Sign, now: float) -> None:
        self.detector.clear(peer.node)
        peer.down_since = now
        self.unlink(peer, now)
        link = self.links.get(peer.endpoint)
        if link is not None and link.node_id in (None, peer.node):
            link.up = False
            link.hello_at = now  # greeted until it answers or is forgotten
            link.silent_since = now
        waiting = [unopened for unopened, at in self.unopened.items() if at == float("inf")]
        if waiting:
            self.make_room(waiting[0], now)
        self._forget_aliases(peer.node)  # a seed that led to it may lead to its successor
        if sign is not Sign.SLEPT:
            self.broadcast(Accuse(peer.node, peer.info.incarnation, Opinion.DOWN))

    def unlink(self, peer: Peer, now: float) -> None:
        """My link to it no longer works."""
        if peer.linked:
            peer.linked = False
            self.link_changed(peer, now)

    def link_changed(self, peer: Peer, now: float) -> None:
        """It came up or went: `peer.linked` says which."""
        if not peer.linked:
            peer.unlinked_at = now
        self.listener.link_changed(peer, now)
        for watcher in self.watchers:
            watcher.link_changed(peer, now)

    def replaced(self, peer: Peer, now: float) -> None:
        """Another life answers at its endpoint."""
        peer.replaced = True
        self.move(peer, Sign.REPLACED, now)
        for watcher in self.watchers:
            watcher.replaced(peer.node)

    def goodbye(self, node_id: NodeId, now: float) -> None:
        """The life itself said that it ends."""
        candidate = self.candidates.pop(node_id, None)
        peer = self.peers.get(node_id)
        if peer is not None or len(self.left) < LEFT_MAX:
            self.left[node_id] = now + self.config.goodbye_kept_s
            if len(self.left) > 2 * LEFT_MAX:  # strangers alone do not get that far
                del self.left[next(iter(self.left))]
        if peer is not None:
            self.departed[node_id] = now
            if len(self.departed) > LEFT_MAX:
                del self.departed[next(iter(self.departed))]
            self.move(peer, Sign.GOODBYE, now)
            self.purge(peer, remember=False)
        elif candidate is not None and candidate.info is not None:
            self.disconnect_if_idle(candidate.info.endpoint)

    def tell_departed(self, peer: Peer) -> None:
        """Name to it those that said goodbye since my link to it broke, or shortly before."""
        since = peer.unlinked_at - self.config.goodbye_kept_s
        gone = [node_id for node_id, at in self.departed.items() if at >= since]
        for at in range(0, len(gone), RELAYS_MAX):
            self.send([peer.node], Departed(tuple(gone[at : at + RELAYS_MAX])))

    def _forget_aliases(self, node_id: NodeId) -> None:
        for alias in [a for a, there in self.aliases.items() if there == node_id]:
            del self.aliases[alias]
            self.connect(alias)

    def purge(self, peer: Peer, *, remember: bool) -> None:
        """Forget a life, here and now and as if never met; perhaps keep its address."""
        self.counters["purged"] += 1
        del self.peers[peer.node]
        self._directory.drop(peer.info)
        self._up = None
        self.candidates.pop(peer.node, None)
        for other in self.peers.values():
            other.refused_by.discard(peer.node)
            other.last_helped.pop(peer.node, None)
        self._forget_aliases(peer.node)
        self.detector.forget(peer.node)
        self.inbound.forget(peer.node)
        self.disconnect_if_idle(peer.endpoint)
        if remember and peer.endpoint not in self.links and self.may_dial(peer.endpoint):
            self.book.add(peer.endpoint)
        cause = Cause.OP if peer.state is PeerState.LEFT else Cause.NODE_DOWN
        self.listener.purged(peer.node, cause)
        for watcher in self.watchers:
            watcher.purged(peer.node, cause)
