"""How two lives meet: HELLO, WELCOME, ECHO; seeds; the address book.

    A dials B's endpoint, the handshake is done
    A -> B   HELLO(fact A, nonce a)         to anybody, on A's link
    B dials A's endpoint, as the fact names it
    B -> A   WELCOME(echo a, nonce b, fact B, whom B knows)      on B's own link
    A        its link to B is up: a came back
    A -> B   WELCOME(echo b), to B's own HELLO; or, where that has not come, ECHO(b)
    B        its link to A is up: b came back

Nothing else is said on a link before it is up.
"""

from __future__ import annotations

from math import log

from crdtpubsub.engine.effects import Bind, Redial
from crdtpubsub.engine.membership.cluster import Cluster
from crdtpubsub.engine.membership.peers import PATIENCE_MAX_S, PATIENCE_MIN_S, Link, Peer, PeerState
from crdtpubsub.names import NodeId
from crdtpubsub.wire.messages import (
    ANYBODY,
    CAPABILITIES,
    Echo,
    Goodbye,
    Hello,
    NodeInfo,
    Taken,
    Welcome,
)

__all__ = ["Introduction"]

STRANGERS_MAX = 1024
"""Nodes that are not admitted, of which it is known what they understand."""
KNOWN_MAX = 32
"""Lives named to a newcomer, who hears as many from each of them: all of a thousand to it by each
of a thousand would be a million."""
KNOWN_BYTES_MAX = 512 * 1024
MINE_MAX = 256
"""Addresses of my own; one that is not kept is found out anew when somebody names it."""
MYSELF_AGAIN_S = 30.0
"""A seed that led to myself, or to who listens elsewhere, is tried again then: a balancer leads to
another node each time, and without that those whom it led to different ones never meet. So long
on average, without memory: of two that dial in turn, each would be led to one node for ever."""
COMPLAIN_S = 3.0
TRIAL_S = 3.0
DOWN_LINK_SHARE = 20
"""A peer that is down keeps its link for this part of the time after which it is forgotten, one
minute by default: most cuts are over by then."""
DOWN_GREETINGS_PER_S = 50
REDIALS_PER_ROUND = 2  # of HELLOs: a dial costs the driver half a millisecond
SLACK_S = 0.1
"""What is not urgent is done a little early or late, with what is due anyway: an idle node
that wakes half as often costs half as much."""


class Introduction:
    """Links from dialled to up, and whom to dial."""

    def __init__(self, cluster: Cluster, now: float) -> None:
        self._cluster = cluster
        self._capabilities: dict[NodeId, int] = {}
        self._redial_at = now - SLACK_S  # at once
        self._links_at = now
        self._myself_at = self._myself_again(now)
        self._silent_first = False  # in this turn, of the peers that are down

    # ---------------------------------------------------------------- my links

    def link_up(self, endpoint: str, number: int, now: float) -> None:
        """A handshake: say HELLO first, then the WELCOMEs that waited for it."""
        cluster = self._cluster
        link = cluster.links.get(endpoint)
        if link is None:
            return  # dropped in the meantime
        self._unlink(link, now)
        link.handshaken, link.up, link.link = True, False, number
        link.refused = False
        cluster.unopened.pop(endpoint, None)
        cluster.nonces.pop(link.nonce, None)
        link.nonce = cluster.rng.getrandbits(63) | 1
        cluster.nonces[link.nonce] = link
        link.greeted_since = link.silent_since = now
        link.complained = False
        link.returned = 0  # what was said on the old connection may be lost
        self._hello(link, now)
        for node_id, nonce in sorted(link.owed.items()):
            self._welcome(link, node_id, nonce)
        link.owed.clear()

    def link_failed(self, endpoint: str, now: float) -> bool:
        """The driver has no files left for that link; whether another one gave way to it."""
        cluster = self._cluster
        link = cluster.links.get(endpoint)
        if link is None or link.spare:
            cluster.disconnect(endpoint)
            return True
        return cluster.make_room(endpoint, now)

    def link_down(self, endpoint: str, now: float) -> NodeId | None:
        """The connection broke; whose it was."""
        link = self._cluster.links.get(endpoint)
        if link is None:
            return None
        node_id = link.node_id
        self._unlink(link, now)
        link.handshaken = link.up = False
        return node_id

    def _unlink(self, link: Link, now: float) -> None:
        peer = None if link.node_id is None else self._cluster.peers.get(link.node_id)
        if peer is not None and peer.endpoint == link.endpoint:
            self._cluster.unlink(peer, now)

    def _hello(self, link: Link, now: float) -> None:
        cluster = self._cluster
        down = link.node_id is not None and not cluster.listed(link.node_id)
        wait_s = cluster.config.redial_interval_s if down else cluster.config.hello_interval_s
        link.hello_at = now + wait_s
        link.greeted_at = now
        self._links_at = min(self._links_at, link.hello_at)
        cluster.greet(link.endpoint, ANYBODY, Hello(cluster.me, link.nonce, CAPABILITIES))

    def _welcome(self, link: Link, node_id: NodeId, nonce: int) -> None:
        cluster = self._cluster
        known: list[NodeInfo] = []
        size_bytes = 0  # a greeting is one frame
        up = cluster.up()
        if len(up) > KNOWN_MAX:  # any will do: each of them names others
            up = tuple(cluster.rng.sample(up, KNOWN_MAX))
        for other in up:
            info = cluster.peers[other].info
            letters = len(info.name) + len(info.endpoint) + sum(map(len, info.scopes))
            size_bytes += 4 * letters + 64 + len(info.scopes)
            if size_bytes > KNOWN_BYTES_MAX:
                break
            if other != node_id:
                known.append(info)
        link.guest, link.returned, link.met = node_id, nonce, cluster.met
        cluster.greet(link.endpoint, node_id, Welcome(nonce, link.nonce, cluster.me, tuple(known)))

    def take_leave(self) -> None:
        """Say goodbye to those who were welcomed and have not answered yet: they may list me."""
        for _, link in sorted(self._cluster.links.items()):
            if link.handshaken and not link.up and link.guest is not None:
                self._cluster.greet(link.endpoint, link.guest, Goodbye())

    # ---------------------------------------------------------------- seeds

    def seeds_changed(self, seeds: tuple[str, ...]) -> None:
        """Dial the new ones; of those that are gone, what nobody else is reached by is dropped."""
        cluster = self._cluster
        gone = [seed for seed in cluster.seeds if seed not in seeds]
        cluster.seeds = seeds
        for seed in seeds:
            if seed not in cluster.aliases:
                cluster.connect(seed)
        for seed in gone:
            cluster.counters["seeds_gone"] += 1
            cluster.aliases.pop(seed, None)
            cluster.disconnect_if_idle(seed)

    def _myself_again(self, now: float) -> float:
        return now - MYSELF_AGAIN_S * log(1 - self._cluster.rng.random())

    def _dial_seeds(self, now: float) -> None:
        cluster = self._cluster
        if now >= self._myself_at:
            self._myself_at = self._myself_again(now)
            cluster.mine -= {seed for seed in cluster.seeds if seed != cluster.me.endpoint}
            cluster.aliases.clear()
        for seed in cluster.seeds:
            if seed not in cluster.aliases:
                cluster.connect(seed)

    # ---------------------------------------------------------------- what others say

    def capabilities(self, node_id: NodeId) -> int:
        """What that life understands, see `Hello`; 0 until it has said so."""
        return self._capabilities.get(node_id, 0)

    def _learn_capabilities(self, node_id: NodeId, capabilities: int) -> None:
        known, peers = self._capabilities, self._cluster.peers
        known.pop(node_id, None)
        known[node_id] = capabilities  # who spoke last stands last
        if len(known) > len(peers) + STRANGERS_MAX:
            del known[next(other for other in known if other not in peers)]

    def hello(self, hello: Hello, sender: NodeId, now: float) -> None:
        """Somebody dialled me: answer on my own link to where it says it can be dialled."""
        cluster = self._cluster
        if sender == cluster.me.node:
            self._dialled_myself(hello.nonce)
            return
        if hello.info.node != sender or sender in cluster.left:
            return
        self._learn_capabilities(sender, hello.capabilities)
        known = sender in cluster.peers or hello.info.endpoint in cluster.links
        if not known and len(cluster.links) >= len(cluster.peers) + cluster.config.candidates_max:
            cluster.limit("strangers_refused", whom=sender)
            return
        if not cluster.may_dial(hello.info.endpoint):
            return
        link = cluster.connect(hello.info.endpoint)
        if link is None:
            cluster.noted(
                "foreign_claim", f"node {sender} advertises the endpoint of this node", whom=sender
            )
            return
        if link.until is None and not known:
            link.until = now + 4 * TRIAL_S
        if link.handshaken:
            if not link.may_welcome(now):
                cluster.counters["welcomes_refused"] += 1
                return
            self._welcome(link, sender, hello.nonce)
            if not link.up:
                link.hello_at = now  # who speaks may be listening again
                self._links_at = now
        elif len(link.owed) < 16 or sender in link.owed:
            link.owed[sender] = hello.nonce

    def welcome(self, welcome: Welcome, sender: NodeId, now: float) -> None:
        """My HELLO was heard, and by whom."""
        cluster = self._cluster
        link = self._by_nonce(welcome.echo, sender)
        if link is None or welcome.info.node != sender or sender in cluster.left:
            return
        if welcome.info.endpoint in cluster.mine:
            cluster.noted(
                "foreign_claim", f"node {sender} advertises the endpoint of this node", whom=sender
            )
            return
        if welcome.info.endpoint != link.endpoint:
            if not cluster.may_dial(welcome.info.endpoint):
                return
            self._found_under_alias(link, welcome.info, now)
        else:
            self._proved(link, welcome.info, now)
            cluster.detector.took(sender, now - link.greeted_at)
            if link.returned != welcome.nonce:  # else my own WELCOME has said the same
                cluster.greet(link.endpoint, sender, Echo(welcome.nonce))
        for info in welcome.known:
            cluster.learn_indirectly(info, info.node, sender, now)

    def echo(self, nonce: int, sender: NodeId, now: float) -> None:
        """My WELCOME was heard."""
        peer = self._cluster.peers.get(sender)
        link = self._by_nonce(nonce, sender)
        if link is not None and peer is not None and peer.endpoint == link.endpoint:
            self._proved(link, peer.info, now)

    def _by_nonce(self, nonce: int, sender: NodeId) -> Link | None:
        """The link on which I said that to `sender`.

        An answer that comes when the connection has broken says nothing of it; nor does that of
        another life than answered before: one connection leads to one. (Thousands in turn, each
        of which replaced all others there, kept this node busy with a few bytes from each.)
        """
        link = self._cluster.nonces.get(nonce)
        if link is None or not link.handshaken:
            return None
        if link.up and link.node_id != sender:
            self._cluster.counters["answers_of_others"] += 1
            return None
        return link

    def _proved(self, link: Link, info: NodeInfo, now: float) -> None:
        """This life listens at the other end of this link."""
        cluster = self._cluster
        cluster.proved_by = info.node
        link.until, link.spare = None, False
        link.patience_s = PATIENCE_MIN_S
        fresh = not link.up or link.node_id != info.node
        for other in cluster.at(link.endpoint):
            if other.node != info.node:
                cluster.replaced(other, now)
        link.up, link.node_id = True, info.node
        if fresh:
            cluster.out.append(Bind(link.endpoint, info.node))
        cluster.verified(info, now)
        peer = cluster.peers.get(info.node)
        if peer is not None and peer.endpoint == link.endpoint and not peer.linked:
            peer.linked = True
            peer.refusal_exempt = False
            new = peer.new
            cluster.link_changed(peer, now)
            if not new and (taken := cluster.inbound.taken(peer.node)) is not None:
                # What I told it on my old link may be lost, and it may be out of credit by now.
                cluster.send([peer.node], Taken(*taken))
            if not new:
                cluster.tell_departed(peer)

    def _found_under_alias(self, link: Link, info: NodeInfo, now: float) -> None:
        """A seed's address and what the node there advertises differ: use the advertised one."""
        cluster = self._cluster
        cluster.verified(info, now)
        if info.node in cluster.peers:
            cluster.connect(info.endpoint)
            if link.endpoint in cluster.seeds:  # others are not dialled for ever anyway
                cluster.aliases[link.endpoint] = info.node
        cluster.disconnect_if_idle(link.endpoint)  # it may be the address of another life

    def _dialled_myself(self, nonce: int) -> None:
        link = self._by_nonce(nonce, self._cluster.me.node)
        if link is not None:  # where a life answered, it sends my words back
            if len(self._cluster.mine) < MINE_MAX:
                self._cluster.mine.add(link.endpoint)
            self._cluster.counters["self_dial"] += 1
            self._cluster.disconnect(link.endpoint)

    # ---------------------------------------------------------------- time

    def tick(self, now: float) -> None:
        """Repeat HELLOs, give up trials, dial the book and what lost its life."""
        cluster = self._cluster
        for unopened in [e for e, again_at in cluster.unopened.items() if now >= again_at]:
            del cluster.unopened[unopened]
            cluster.out.append(Redial(unopened))
        if now >= self._links_at - SLACK_S:
            self._links_at = now + cluster.config.hello_interval_s
            self._greet_links(now)
        if now >= self._redial_at - SLACK_S:
            self._redial_at = now + cluster.config.redial_interval_s
            self._dial_seeds(now)
            if (endpoint := cluster.book.next()) is not None:
                self._try(endpoint, now)
            self._dial_down(now)

    def _try(self, endpoint: str, now: float) -> None:
        """Dial for a moment: somebody may be back."""
        if endpoint not in self._cluster.links:
            link = self._cluster.connect(endpoint)
            if link is not None:
                link.until, link.spare = now + TRIAL_S, True

    def _dial_down(self, now: float) -> None:
        """Give up the links of peers that are down for long, and try one of these peers in turn.

        Most of them are dead, and a link costs open files. Every second turn is for those that
        were silent when they went down: a partition heals, a process that refused is gone.
        """
        cluster = self._cluster
        kept_s = cluster.config.forget_after_s / DOWN_LINK_SHARE
        waiting: list[Peer] = []
        for peer in cluster.peers.values():
            if peer.state is not PeerState.DOWN or now - peer.down_since < kept_s:
                continue
            link = cluster.links.get(peer.endpoint)
            if link is None:
                waiting.append(peer)
            elif link.until is None:
                link.until = now + 4 * TRIAL_S  # it may just have been dialled again
        self._silent_first = not self._silent_first
        silent = [peer for peer in waiting if cluster.me.node not in peer.refused_by]
        if self._silent_first and silent:
            waiting = silent
        if waiting:
            peer = min(waiting, key=lambda peer: (peer.dialled_at, peer.number))
            peer.dialled_at = now
            self._try(peer.endpoint, now)

    def next_deadline(self) -> float:
        """When `tick` has something to do."""
        soon = min(self._links_at, self._redial_at) + SLACK_S
        return min([soon, *self._cluster.unopened.values()])

    def _hangs(self, link: Link, now: float) -> bool:
        """Whether it is time to dial afresh, since nobody answers on this link."""
        peer = None if link.node_id is None else self._cluster.peers.get(link.node_id)
        if link.silent_since is None:
            link.silent_since = now
        if link.up and peer is not None and peer.linked:
            # One says little: while two meet, the other may hear me and not answer yet.
            if peer.brought < 2 or not peer.up:
                return False
            link.silent_since = max(link.silent_since, peer.answered_at)  # others reach it
        return now - link.silent_since >= link.patience_s

    def _redial(self, link: Link, now: float) -> None:
        link.silent_since = now
        link.patience_s = min(2 * link.patience_s, PATIENCE_MAX_S)
        self._cluster.counters["redialled"] += 1
        self._cluster.out.append(Redial(link.endpoint))

    def _greet_links(self, now: float) -> None:
        cluster = self._cluster
        greeted_down = redialled = 0
        for link in list(cluster.links.values()):
            if link.until is not None and now >= link.until:
                link.until = None
                cluster.disconnect_if_idle(link.endpoint, down_is_idle=True)
                continue
            if redialled < REDIALS_PER_ROUND and self._hangs(link, now):
                self._redial(link, now)
                redialled += 1
                continue
            if not link.handshaken or link.up or now < link.hello_at:
                continue
            peer = None if link.node_id is None else cluster.peers.get(link.node_id)
            if peer is not None and peer.state is PeerState.DOWN:
                greeted_down += 1
                if greeted_down > DOWN_GREETINGS_PER_S * cluster.config.hello_interval_s / 2 + 1:
                    continue  # its turn comes: those greeted now are not due for a second
            self._hello(link, now)
            if now - link.greeted_since >= COMPLAIN_S and not link.complained and peer is None:
                link.complained = True
                cluster.noted(
                    "unanswered",
                    f"{link.endpoint} accepts connections but never answers: it is not a node of "
                    f"this cluster, or it cannot connect to {cluster.me.endpoint}, which this node "
                    "advertises",
                    whom=link.endpoint,
                )
