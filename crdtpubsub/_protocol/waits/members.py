"""How calls wait for the members of other nodes: on a new node, and in a new or sharded scope.

`Engine.unknown` names the nodes whose members are missing. Every call waits for the *awaited* ones,
which are about to answer. The *overdue* ones may take long, so a call waits for them only if it
could do nothing without them. No call waits for the *hidden* ones, which may have ended.

The table at the end of this module has a `Rule` for each call. For example, `RECEIPT` makes a
confirmed message wait for the awaited nodes, and for the overdue ones only while the channel has no
known receiver. The rule's `Need` says what the call must know:

    Need.NODES     which nodes the cluster has; every other need includes this
    Need.MEMBERS   the members of the scope, as far as this node stores them
    Need.GROUPS    the queue groups of the channel
    Need.LIST      in a sharded scope, a first complete list of the channel's members. Once all its
                   owners have sent theirs, the call does not wait for a later owner
    Need.OWNERS    the same, but the call also waits for the list of such a later owner

Without the prefix `Need.`, a name such as `LIST` is a rule. A node is named by its id, or by its
endpoint if it has never answered.
"""

from collections.abc import Callable, Container
from math import inf
from typing import Final, NamedTuple

from crdtpubsub._protocol.delivery.dispatcher import Dispatcher
from crdtpubsub._protocol.engine.membership.doubts import OPTIONAL_WAITS
from crdtpubsub._protocol.engine.messaging.queue_groups import NO_GROUP, GroupMember
from crdtpubsub._protocol.engine.replication.unknown import Need, Unknown
from crdtpubsub._protocol.waits.directory import first_load_tried
from crdtpubsub._protocol.waits.steps import Steps, deadline
from crdtpubsub.names import NodeId


class Rule(NamedTuple):
    need: Need  # what the call must know
    skips_overdue: Callable[[MemberWait], bool]  # ends the wait if only overdue nodes are unknown
    is_enough: Callable[[MemberWait], bool]  # ends the wait, whoever is still unknown
    awaits_new_nodes: bool = False
    """Whether a node that opens the scope during the wait extends it. A list can be read only once
    it is complete, and a receipt reports each unknown node as a failure."""


class MemberWait:
    """The wait of one call.

    Some rules need `owner`, the node of the addressed client, or `excluded`, the members that the
    call must not use.
    """

    def __init__(
        self,
        dispatcher: Dispatcher,
        rule: Rule,
        scope: str,
        channel: str = "",
        *,
        owner: NodeId | None = None,
        excluded: Container[GroupMember] = (),
    ) -> None:
        self.dispatcher = dispatcher
        self.engine = dispatcher.engine
        self.scope = scope
        self.channel = channel
        self.owner = owner
        self.excluded = excluded
        # A request waits for more workers until then at most. Its caller sets this from the
        # request's timeout, and `_check_workers` may lower it.
        self.spreads_until = inf
        self.unknown = Unknown(awaited=[], overdue=[], hidden=[])
        self.blocking: list[str] = []  # the nodes that the call waits for; none once it is over
        self._rule = rule
        self._ignored: set[str] = set()
        self._covered: set[str] | None = None
        """The only nodes that the call may wait for, so that new nodes cannot extend the wait.
        None until this node has discovered its cluster."""

    def check(self) -> list[str]:
        """Update and return `blocking`. This changes nothing in the engine."""
        rule = self._rule
        unknown = self.engine.unknown(self.scope, self.channel, rule.need)
        if self._ignored:
            unknown = unknown.without(self._ignored)
        self.unknown = unknown
        awaited = unknown.awaited
        overdue = unknown.overdue
        if self._covered is not None:
            awaited = [x for x in awaited if x in self._covered]
            overdue = [x for x in overdue if x in self._covered]
        elif not self.engine.cluster.doubts.missing_nodes() and not rule.awaits_new_nodes:
            # Discovery is over, so limit the wait to the nodes that are unknown at this moment.
            self._covered = {*unknown.awaited_or_overdue, *unknown.hidden}
        if not (awaited or overdue) or rule.is_enough(self):
            self.blocking = []
        elif awaited:
            self.blocking = awaited
        else:
            self.blocking = [] if rule.skips_overdue(self) else overdue
        return self.blocking

    def steps(self, timeout_s: float | None) -> Steps:
        """Wait until nothing is `blocking`, or for this long. Yield the latest time to resume."""
        clock = self.dispatcher.clock
        until = deadline(clock, timeout_s)
        # The HELLO of a distant node arrives halfway through its handshake. So a node that has
        # sent none after half of the timeout would be too late for this call anyway.
        halfway = (clock() + until) / 2
        while True:
            now = clock()
            if now >= halfway:
                self._ignored |= OPTIONAL_WAITS
            if (state := self.engine.replication.scopes.get(self.scope)) is not None:
                state.request(self.channel, self._rule.need, now)  # a sharded node has to ask
            if not self.check() or now >= until:
                return
            yield min([at for at in (halfway, self.spreads_until, until) if now < at])


def members_unless_silent(
    dispatcher: Dispatcher, scope: str, since: float, *, with_lasting: bool = False
) -> Steps:
    """Wait for the members of a full scope, but for a silent node only as `subscribe` would.

    `subscribe` gives up on a node that is silent for a short time; `awaited_until` says when. That
    time counts from `since`, so that a series of calls waits for a silent node only once.
    `with_lasting` also waits for the lasting channels, of the peers and of the state directory.
    """
    if with_lasting:
        yield from first_load_tried(dispatcher, scope)
    wait = MemberWait(dispatcher, MEMBERS, scope)
    awaited_until = dispatcher.engine.replication.silent.awaited_until
    while True:
        nodes = wait.check()
        if with_lasting:
            nodes = [
                *nodes,
                *dispatcher.engine.replication.scopes[scope].lasting.repairs.unsynced(),
            ]
        until = max([awaited_until(node, since) for node in nodes], default=-inf)
        if dispatcher.clock() >= until:
            return
        yield until


def _always(_wait: MemberWait) -> bool:
    return True


def _never(_wait: MemberWait) -> bool:
    return False


def _can_reach_peers(wait: MemberWait) -> bool:
    return not wait.engine.brokered.is_cut_off  # cut off: without the broker and any direct link


def _has_receivers(wait: MemberWait) -> bool:
    return wait.engine.route(wait.scope, wait.channel).members > 0


def _has_holders(wait: MemberWait) -> bool:
    """Return whether a peer can store a lasting channel, or an earlier call has waited in vain."""
    holders = wait.engine.replication.scopes[wait.scope].lasting.confirmations.live_holders()
    untried = set(wait.unknown.awaited_or_overdue) - wait.engine.outlasting_removals(wait.scope)
    is_worth_waiting = bool(untried) and _can_reach_peers(wait)
    return bool(holders) or not is_worth_waiting


def _has_key_owners(wait: MemberWait) -> bool:
    """Return whether the channel has a queue group, or any member that could own a key."""
    router = wait.engine.router(wait.scope)
    eligible = router.eligible_members(
        wait.channel, NO_GROUP, key=b"", excluded=()
    )  # any key will do
    return bool(router.route(wait.channel).group_names or any(eligible))


def _is_reachable(wait: MemberWait, node_id: NodeId | None) -> bool:
    return node_id is not None and (node_id == wait.engine.me or bool(wait.engine.link_of(node_id)))


def _reaches_owner(wait: MemberWait) -> bool:
    return _is_reachable(wait, wait.owner)


def _reaches_a_member(wait: MemberWait) -> bool:
    members = wait.engine.router(wait.scope).all_members(wait.channel)
    return any(
        _is_reachable(wait, owner)
        for client, owner in members
        if (client, owner) not in wait.excluded
    )


def _check_workers(wait: MemberWait) -> bool:
    """Return whether a request may be sent, and update `wait.spreads_until`.

    Once one worker is known, the request waits a moment for more. Otherwise that worker would get
    all the first requests.
    """
    if not _reaches_a_member(wait):
        return False
    # If nodes are awaited for the whole scope, the node or the scope is new, and all its jobs and
    # requests share one deadline. Otherwise only the lists of this sharded channel can be awaited.
    if wait.engine.unknown(wait.scope).awaited:
        shared_until = wait.dispatcher.late_routing.spreads_until(wait.scope)
        wait.spreads_until = min(wait.spreads_until, shared_until)
    elif not any(_is_reachable(wait, NodeId(x)) for x in wait.unknown.awaited):
        return True  # no awaited node has a link on which it could answer
    return wait.dispatcher.clock() >= wait.spreads_until


def _has_list(wait: MemberWait) -> bool:
    """Return whether all owners have sent their members of the channel."""
    return bool(wait.engine.replication.followed(wait.scope, wait.channel))


def _has_list_of_owner(wait: MemberWait) -> bool:
    return wait.owner not in wait.unknown.awaited


def _follows_held_messages(wait: MemberWait) -> bool:
    """Return whether an earlier, unrouted message is already held for each awaited peer.

    The new message then queues behind those, and its caller does not wait for the same peers again.
    """
    peers = [NodeId(x) for x in wait.unknown.awaited if x in wait.engine.cluster.peers]
    return all(map(wait.dispatcher.late_routing.waits_for, peers))


# fmt: off
# Calls                     need                         skip overdue nodes  have enough
NODES: Final         = Rule(Need.NODES,                  _can_reach_peers,   _never)
"""`synced` and `join(wait="all")`, before they ask the peers."""
MEMBERS: Final       = Rule(Need.MEMBERS,                _always,            _never)
"""A join with `replace=True`, the first read of a `watch`, and the integrations."""
ALL_MEMBERS: Final   = Rule(Need.MEMBERS,                _never,             _never)
"""Opening `Streams`: an overdue node may have the only copy of a stream."""
HOLDERS: Final       = Rule(Need.MEMBERS,                _has_holders,       _never)
"""`add_channel` with `outlives_node`."""
CLIENT: Final        = Rule(Need.MEMBERS,                _never,             _reaches_owner)
"""A confirmed message, a request or a `join` for one client of another node."""
RECEIPT: Final       = Rule(Need.MEMBERS | Need.GROUPS,  _has_receivers,     _never,
                            awaits_new_nodes=True)
"""A confirmed message to a channel."""
KEY: Final           = Rule(Need.MEMBERS | Need.LIST,    _has_key_owners,    _never)
"""A call with a key. With only some of the members, the key would have the wrong owner."""
KEY_RECEIPT: Final   = KEY._replace(awaits_new_nodes=True)
"""A confirmed message with a key."""
REQUEST: Final       = Rule(Need.MEMBERS | Need.LIST,    _reaches_a_member,  _check_workers)
"""A request to a channel."""
EVERY_MEMBER: Final  = Rule(Need.MEMBERS | Need.OWNERS,  _has_receivers,     _never)
"""`request_all`."""
LIST: Final          = Rule(Need.MEMBERS | Need.LIST,    _never,             _has_list,
                            awaits_new_nodes=True)
"""Sharded: `wait_for` and `watch`. They can read the list only once it is complete."""
OWNERS_LIST: Final   = Rule(Need.OWNERS,                 _always,            _has_list_of_owner)
"""Sharded: `join` of another node's client."""
GROUPS: Final        = Rule(Need.GROUPS,                 _always,            _follows_held_messages)
"""Sharded: `publish`, so that its receipt has the queue groups."""
# fmt: on
