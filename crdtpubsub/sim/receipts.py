"""Checks the verdict of a confirmed broadcast against what happened on each receiving node.

The verdict is the error that `Receipt.check` raises, if any. Its rules are:

- The error names a node exactly if a member there has missed the message.
- There is an error if the message is held for a hidden node, or found no room there.
- If all nodes have answered, and members got the message while none missed it, there is no error.
- If all members have left since the call, it is both a `NoMembersError` and an `UnreachableError`.

The publisher collects the answers in a `Ticket`, from which it builds the receipt:

    ungrouped            by node: the outcome for its members that are in no queue group
    listed               by node: how many such members the publisher knew when it sent
    owners_maybe_empty   the nodes that were asked although they may have no members
    unanswered           the nodes whose members were not known in time
    held, logged         hidden nodes, or nodes that are found later, may still get the message

The truth is in each receiver's `Process.offered`: how many clients took the message, and how many
refused it because their queues were full.
"""

from collections.abc import Mapping
from typing import Final

from crdtpubsub._protocol.delivery.receipt import Receipt
from crdtpubsub._protocol.delivery.responses.ticket import Ticket
from crdtpubsub._protocol.engine.messaging.outcome import Outcome
from crdtpubsub.errors import CrdtPubSubError, NoMembersError, UnreachableError
from crdtpubsub.names import NodeId
from crdtpubsub.sim.world import World

_ANSWERS: Final = (Outcome.DELIVERED, Outcome.REFUSED_NOBODY, Outcome.REFUSED_FULL)
"""The outcomes that come from the receiving node. With any other, that node has not answered."""


def wrong_verdict(world: World, ticket: Ticket, listed: Mapping[NodeId, int]) -> str | None:
    """Describe what `check` gets wrong, or return None.

    `listed` has the number of members that the publisher knew at the call, by node.
    """
    receipt = ticket.receipt(names_of=list)  # so the error names each node by its id
    message = ticket.message
    error = _error_of(receipt)
    hidden = ticket.held + ticket.not_held
    if hidden and (receipt.complete or not isinstance(error, UnreachableError)):
        return f"check() says {error!r}, but a hidden node lacks the message"
    # Flawless: a plain broadcast that every node has answered, and that no member has missed. A
    # message with a `key` or an `owner` is for one client, and so is no broadcast.
    is_flawless = not (receipt.groups or message.key or message.owner or hidden)
    someone_left = False  # on some node, members were expected and none took the message
    # Check the first rule for each node.
    for there in world.processes:
        outcome = ticket.ungrouped.get(there.node)
        if outcome is None or message.owner:
            continue
        if outcome not in _ANSWERS:
            is_flawless = False
            continue
        took, refused = there.offered[message.payload]
        expected = listed.get(there.node, 0)
        is_named = there.node in str(error)
        may_have_members = took + refused > 0 or there.node not in ticket.owners_maybe_empty
        has_missed = refused > 0
        if expected > 0 and may_have_members and took == 0:
            someone_left = True
        # `world.rare` counts two races, so that tests can prove that they have occurred.
        if took + refused < expected:
            world.rare["left_before_arrival"] += 1
        if has_missed and 0 < expected <= took:
            world.rare["refusal_hidden_by_a_join"] += 1
        if has_missed != is_named:
            counts = f"{expected} listed, {took} accepted and {refused} refused"
            return f"check() says {error!r}, but node {there.index} had {counts}"
        if has_missed:
            is_flawless = False
    all_listed_have_outcome = ticket.listed.keys() <= ticket.ungrouped.keys()
    if not (is_flawless and all_listed_have_outcome):
        return None
    if receipt.members:  # the third rule
        return None if error is None else f"check() says {error!r}, but no member missed it"
    if someone_left and not (ticket.logged or message.exclude):  # the fourth rule
        is_both = isinstance(error, NoMembersError) and isinstance(error, UnreachableError)
        return None if is_both else f"check() says {error!r}, but all members had left"
    return None


def _error_of(receipt: Receipt) -> CrdtPubSubError | None:
    try:
        receipt.check()
    except CrdtPubSubError as error:
        return error
    return None
