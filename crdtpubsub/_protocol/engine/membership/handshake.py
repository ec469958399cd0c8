"""The HELLO, WELCOME, ECHO handshake.

    A dials B's endpoint, and the ZMTP handshake completes
    A -> B   HELLO(info A, nonce a)         to anybody, on A's link
    B dials A's endpoint, as advertised in info A
    B -> A   WELCOME(echo a, nonce b, info B, peers of B)      on B's own link
    A        its link to B is up: a came back
    A -> B   WELCOME(echo b) in answer to B's own HELLO; ECHO(b) if that HELLO has not arrived
    B        its link to A is up: b came back

The rule: a link is up only once its nonce has come back. Until then it carries only these three
records and GOODBYE. A *stranger* is a node that is not a peer. Times are those of `LocalClock`.
"""

from crdtpubsub._protocol.engine.effects import Bind, Redial, Send
from crdtpubsub._protocol.engine.membership import (
    absent_dials,
    admission,
    departures,
    unverified,
)
from crdtpubsub._protocol.engine.membership.cluster import Cluster
from crdtpubsub._protocol.engine.membership.detector import Asked
from crdtpubsub._protocol.engine.membership.dial_progress import Step
from crdtpubsub._protocol.engine.membership.discovery import patience_s
from crdtpubsub._protocol.engine.membership.links import Link, LinkState
from crdtpubsub._protocol.engine.membership.peers import KnownPeer, WelcomeGroups
from crdtpubsub._protocol.engine.membership.redialer import Redialer
from crdtpubsub._protocol.engine.membership.view_exchange import ViewExchange
from crdtpubsub._protocol.wire.messages import (
    ANYBODY,
    HAS_PIPE,
    NAMES_STATE_DIR,
    VIEW_INCOMPLETE,
    Echo,
    Goodbye,
    Hello,
    NodeInfo,
    Nodes,
    ProcessInfo,
    Welcome,
)
from crdtpubsub.names import NodeId

OWN_ADDRESSES_MAX = 256
"""Maximum number of stored addresses of this node. Others are detected again on each dial."""


class Handshake:
    """Runs the handshake on each link."""

    def __init__(self, cluster: Cluster, now: float) -> None:
        self._cluster = cluster
        self.views = ViewExchange(cluster)
        self.redialer = Redialer(cluster, self.views, self.send_hello, now)
        self.process: ProcessInfo | None = None  # a real node sets it when it starts
        self.names_state_dir = False  # the same

    # ---------------------------------------------------------------- links

    def link_up(self, endpoint: str, number: int, now: float) -> None:
        """Handle a new connection: send HELLO first, then the pending WELCOMEs."""
        cluster = self._cluster
        link = cluster.links.get(endpoint)
        if link is None:
            return  # dropped in the meantime
        self._unlink(link, now)
        own_nonce = cluster.rng.getrandbits(63) | 1  # never 0, which means "none"
        cluster.links.on_connected(link, number, own_nonce, now, cluster.clock.monotonic)
        cluster.discovery.on_connected(endpoint)
        cluster.complete_step(link, Step.CONNECTED)
        self.redialer.greet(link, now)
        for node_id, nonce in link.welcomes.take_owed():
            self._welcome(link, node_id, nonce)

    def link_down(self, endpoint: str, now: float) -> None:
        if (link := self._cluster.links.get(endpoint)) is not None:
            self._unlink(link, now)
            link.on_disconnected(now)

    def _unlink(self, link: Link, now: float) -> None:
        self._cluster.links.review(link.endpoint)
        peer = self._cluster.links.peer_of(link)
        if peer is not None and peer.endpoint == link.endpoint:
            self._cluster.unlink(peer, now)

    def send_hello(self, link: Link) -> None:
        hello = Hello(self._cluster.me, link.nonce)
        self._cluster.greet(link.endpoint, ANYBODY, hello)

    def _welcome(self, link: Link, node_id: NodeId, nonce: int) -> None:
        cluster = self._cluster
        known: tuple[NodeInfo, ...] = ()
        # Only the first WELCOME names peers, since a HELLO is repeated while this node is busy. A
        # WELCOME is lost only with its connection, and the next connection names the peers again.
        # Behind a broker, the roll names most of them.
        is_new = not link.welcomes.has_answered(node_id, nonce)
        if is_new and cluster.is_brokered(link.endpoint):
            known = self.views.sample(absent_dials.missing_from_roll(cluster), but=node_id)
        elif is_new:
            known = self.views.sample(cluster.up(), but=node_id)
            link.welcomes.on_peers_named(cluster.growth.admissions)
        link.welcomes.on_sent(node_id, nonce, cluster.me)
        flags = cluster.discovery.flags() | (HAS_PIPE if cluster.has_pipe else 0)
        if self.names_state_dir:
            flags |= NAMES_STATE_DIR
        peer = cluster.peers.get(node_id)
        if peer is not None and peer.admitted.preexisting:
            # Rare: this node admitted the peer before this WELCOME, as through a relay, and
            # then queued the replay log or a gap for it. The flag announces those to the peer,
            # so it is set even if this node's view has become complete since.
            flags |= VIEW_INCOMPLETE
        flags |= self.views.dial_reports.flag_for_welcome(node_id, link.endpoint)
        welcome = Welcome(
            echo=nonce,
            nonce=link.nonce,
            info=cluster.me,
            known=known,
            process=cluster.discovery.start_times.by_present_clock(self.process),
            flags=flags,
            groups=cluster.listener.group_marks(),
        )
        cluster.greet(link.endpoint, node_id, welcome)

    def _introduce(self, link: Link, newcomer: NodeId) -> None:
        """Name the peers that this node has admitted since it sent the newcomer its WELCOME.

        The record is urgent, so that a full queue does not drop it. The record SUMMARY follows it,
        and tells the newcomer that this node has named all its peers.
        """
        newer = self._cluster.admitted_since(link.welcomes.admissions_named)
        if infos := self.views.sample(newer, but=newcomer):
            self._cluster.out.append(Send((link.endpoint,), Nodes(alive=infos), urgent=True))

    def send_goodbyes(self) -> None:
        """Send a goodbye to nodes in mid-handshake, which may have admitted this node already."""
        for _, link in sorted(self._cluster.links.items()):
            if link.state is LinkState.GREETING and link.welcomes.last_recipient is not None:
                self._cluster.greet(link.endpoint, link.welcomes.last_recipient, Goodbye())

    # ---------------------------------------------------------------- incoming records

    def hello(self, hello: Hello, sender: NodeId, now: float) -> None:
        """Answer a HELLO with a WELCOME on this node's link to the advertised endpoint."""
        cluster = self._cluster
        if sender == cluster.me.node:
            self._dialled_myself(hello.nonce)
            return
        said_goodbye = sender in cluster.former.left
        if hello.info.node != sender or said_goodbye:
            return
        if (link := self.dial_back(sender, hello.info.endpoint, now)) is not None:
            self._answer_hello(link, hello, sender, now)

    def dial_back(self, sender: NodeId, endpoint: str, now: float) -> Link | None:
        """Return the link to the sender of a HELLO, or None if this node must not dial it."""
        cluster = self._cluster
        known = sender in cluster.peers or endpoint in cluster.links
        if not known and self._has_too_many_strangers():
            cluster.report("strangers_refused", subject=sender)
            return None
        if not cluster.may_dial(endpoint):
            return None
        link = cluster.links.connect(endpoint)
        if link is None:  # the endpoint leads to this node
            self._report_foreign_claim(sender)
            return None
        peer = cluster.peers.get(sender)
        if peer is None:
            if cluster.doubts.keeps_log and not link.refused:
                # This node's WELCOME will tell the sender to expect the replay log. A pending dial
                # keeps that log until the sender is admitted.
                cluster.discovery.on_named(link.endpoint, sender)
            # The endpoint has refused before, so the transport redials it only rarely. But a new
            # process runs there, and holds messages for this node: dial at once.
            if link.end_backoff():
                cluster.out.append(Redial(link.endpoint))
        elif peer.is_cut_off and not link.connected:
            self.redialer.reconnect(peer, now)
        if not known and not link.on_trial:
            link.begin_trial(now + cluster.links.first_answer_timeout_s())
        return link

    def _has_too_many_strangers(self) -> bool:
        cluster = self._cluster
        return len(cluster.links) >= len(cluster.peers) + cluster.config.candidates_max

    def _report_foreign_claim(self, sender: NodeId) -> None:
        text = f"node {sender} advertises the endpoint of this node"
        self._cluster.report("foreign_claim", text, subject=sender)

    def _answer_hello(self, link: Link, hello: Hello, sender: NodeId, now: float) -> None:
        """Send the WELCOME now, or once the link's connection is up."""
        if link.connected:
            self._cluster.complete_step(link, Step.GREETED)
            repeated = link.welcomes.has_answered(sender, hello.nonce)
            if not link.welcomes.reserve(now, repeated=repeated):
                self._cluster.counters["welcomes_refused"] += 1
                return
            self._welcome(link, sender, hello.nonce)
            # If the link has worked before, the sender is back, so repeat this node's HELLO at
            # once. Not at a first meeting: the HELLOs of both nodes cross then, and each would
            # trigger the other for as long as the nodes are too busy to answer.
            if not link.up and link.was_answered:
                self.redialer.on_peer_back(link, now)
        else:
            link.welcomes.owe(sender, hello.nonce)

    def welcome(self, welcome: Welcome, sender: NodeId, now: float) -> None:
        """Handle a WELCOME, which proves that `sender` received this node's HELLO."""
        cluster = self._cluster
        link = self._by_nonce(welcome.echo, sender)
        said_goodbye = sender in cluster.former.left
        if welcome.info.node != sender or said_goodbye:
            return
        if link is None:  # no link expects this answer any more
            self._on_late_welcome(welcome.info, now)
            return
        if welcome.info.endpoint in cluster.links.own_addresses:
            self._report_foreign_claim(sender)
            return
        self.views.on_welcome(link.endpoint, welcome)
        if welcome.info.endpoint != link.endpoint:
            if not cluster.may_dial(welcome.info.endpoint):
                return
            self._found_under_alias(link, welcome, now)
            self._record_round_trip(link, sender, now)
        else:
            # Only the first answer measures a round trip: a later one may have waited for a pause.
            is_first_answer = link.node_id != sender
            self._bind_verified(link, welcome.info, welcome, now)
            if is_first_answer:
                self._record_round_trip(link, sender, now)
            if link.welcomes.last_echo != welcome.nonce:  # otherwise a WELCOME has echoed the nonce
                cluster.greet(link.endpoint, sender, Echo(welcome.nonce))
        if sender not in cluster.peers:  # it was not admitted, so it will name no more nodes
            cluster.discovery.end_list_of(sender)
        for info in welcome.known:
            unverified.learn_indirectly(cluster, info, info.node, sender, now)

    def _record_round_trip(self, link: Link, sender: NodeId, now: float) -> None:
        """Record the time of a WELCOME, for which its sender may first have had to dial back."""
        cluster = self._cluster
        if sender in cluster.peers:
            greeted = Asked(link.greeted_since, link.first_hello_at)
            dial_back_s = link.progress.handshake_s(patience_s(cluster.config))
            cluster.detector.record_round_trip(sender, greeted, now, excused_s=dial_back_s)

    def _on_late_welcome(self, info: NodeInfo, now: float) -> None:
        """Dial a node again that answers after its trial has expired.

        That node considers its own link up, so it sends no HELLO that would cause a new dial.
        """
        cluster = self._cluster
        if info.node in cluster.peers or info.endpoint in cluster.links:
            return
        if not cluster.may_dial(info.endpoint) or self._has_too_many_strangers():
            return
        link = cluster.links.connect(info.endpoint)
        if link is not None:
            link.begin_trial(now + cluster.links.first_answer_timeout_s())

    def echo(self, nonce: int, sender: NodeId, now: float) -> None:
        """Handle an ECHO, which proves that `sender` received this node's WELCOME."""
        peer = self._cluster.peers.get(sender)
        link = self._by_nonce(nonce, sender)
        if link is not None and peer is not None and peer.endpoint == link.endpoint:
            self._bind_verified(link, peer.info, None, now)
        elif link is not None and not link.up:
            # The sender's WELCOME was lost, and the sender may be publishing already.
            self.redialer.greet(link, now)

    def _by_nonce(self, nonce: int, sender: NodeId) -> Link | None:
        """Return the link that carried `nonce`, or None if the answer must be ignored.

        An answer proves nothing after the connection broke, or if another node has answered on it:
        a connection leads to one node. Without that check, thousands of node ids could replace each
        other at one endpoint and keep this node busy with a few bytes each.
        """
        link = self._cluster.links.by_nonce.get(nonce)
        if link is None or not link.connected:
            return None
        if link.up and link.node_id != sender:
            self._cluster.counters["answers_of_others"] += 1
            return None
        return link

    def _bind_verified(
        self, link: Link, info: NodeInfo, welcome: Welcome | None, now: float
    ) -> None:
        """Mark a link as up, because its nonce has come back, and admit the node that answered."""
        cluster = self._cluster
        cluster.proved_by = info.node
        self.redialer.report_if_stalling(link, info.node, now)
        for other in cluster.at(link.endpoint):  # a node that restarted there replaces the old one
            if other.node != info.node:
                cluster.replaced(other, now)
        link.on_verified(info.node)
        # A node that is known from gossip has joined through another peer, which names the cluster
        # to it. But a seed names its peers anyway: the node may rely on each of its seeds.
        is_seed = bool(cluster.discovery.seeds.own)
        needs_introduction = is_seed or info.node not in cluster.unverified_peers
        was_cut_off = info.node in cluster.peers and cluster.peers[info.node].is_cut_off
        admission.verified(cluster, info, now, welcome=welcome)
        if was_cut_off:
            self.redialer.on_peer_reconnected(now)
        peer = cluster.peers.get(info.node)
        if peer is None or peer.endpoint != link.endpoint or peer.linked:
            return
        self._start_link(link, peer, welcome, now, needs_introduction=needs_introduction)

    def _start_link(
        self,
        link: Link,
        peer: KnownPeer,
        welcome: Welcome | None,
        now: float,
        *,
        needs_introduction: bool,
    ) -> None:
        """Bind a link that has come up to its peer, and send what the peer has yet to learn."""
        cluster = self._cluster
        groups = None
        if welcome is not None and welcome.groups is not None:
            groups = WelcomeGroups(welcome.groups, link.first_hello_at)
        peer.on_linked(groups)
        cluster.out.append(Bind(link.endpoint, peer.node))
        announced = link.welcomes.last_own_info
        # This node's info may have changed since its WELCOME, for example by opening a scope.
        if announced is not None and announced != cluster.me:
            cluster.send([peer.node], Nodes(alive=(cluster.me,)))
        self.views.on_linked(peer)
        if peer.is_first_meeting:
            if needs_introduction and not cluster.is_brokered(link.endpoint):
                self._introduce(link, peer.node)
            cluster.link_changed(peer, now)
        else:
            cluster.link_changed(peer, now)
            # The last FRAME_ACK may be lost with the old link. Then the peer's send window is full.
            if (ack := cluster.inbound.ack(peer.node)) is not None:
                cluster.send([peer.node], ack)
            departures.relay_goodbyes(cluster, peer)

    def _found_under_alias(self, link: Link, welcome: Welcome, now: float) -> None:
        """Switch from the dialled address to the endpoint that the node advertises."""
        cluster = self._cluster
        info = welcome.info
        admission.verified(cluster, info, now, welcome=welcome)
        if info.node in cluster.peers:
            cluster.links.connect(info.endpoint)
            if link.endpoint in cluster.links.seeds:  # only seeds are dialled for ever
                cluster.links.aliases[link.endpoint] = info.node
        cluster.disconnect_if_idle(link.endpoint)  # another peer may advertise this address

    def _dialled_myself(self, nonce: int) -> None:
        """Handle this node's own HELLO: remember the address that led here, and drop its link."""
        link = self._by_nonce(nonce, self._cluster.me.node)
        if link is not None:  # None if a peer answered on the link and is reflecting the HELLO
            if len(self._cluster.links.own_addresses) < OWN_ADDRESSES_MAX:
                self._cluster.links.own_addresses.add(link.endpoint)
            self._cluster.counters["self_dial"] += 1
            self._cluster.discovery.on_found_self(link.endpoint)
            self._cluster.links.disconnect(link.endpoint)
