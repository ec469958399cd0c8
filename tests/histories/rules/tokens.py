"""Rules about the members that a node lists when it reads a message with `after=token`."""

from collections.abc import Iterator
from typing import Final

from tests.histories import records
from tests.histories.history import Delivery, History, Process
from tests.histories.outages import Outages, near
from tests.histories.rules import Violations
from tests.histories.settings import is_sharded

CONFIRM_S: Final = 10.0
READ_LAG_S: Final = 0.5
"""A running process reads a message or an event at most this late."""


def message_before_token(history: History, outages: Outages) -> Violations:
    """Enforces "`publish(after=token)` delivers membership changes first".

    rare-failures.md exempts a receiver that "has not yet discovered the node that made the
    changes".
    """
    for delivery, maker, token in _token_deliveries(history):
        listed = delivery.received.listed
        wrong = [f"lists {address}" for address in token.left if address in listed]
        lacking = [each for each in _still_joined(maker, token, delivery) if each not in listed]
        if wrong := wrong + [f"lacks {address}" for address in lacking]:
            reader = delivery.subscription
            yield delivery.at, f"{reader} {wrong[0]} in {token.channel} at {delivery.call}"


def hidden_token_member(history: History, outages: Outages) -> Violations:
    """Enforces that the members in a publisher's own token are up when its message arrives."""
    for delivery, maker, token in _token_deliveries(history):
        reader, at = delivery.subscription.process, delivery.at
        joined = _still_joined(maker, token, delivery) if delivery.call.process is maker else []
        if all(delivery.received.listed.get(address, True) for address in joined):
            continue
        # The publisher may have been hidden between the arrival and the reading.
        stalls = near(reader.all(records.Stalled), at, at, READ_LAG_S)
        since = min([at, *[stall.since for stall in stalls]]) - READ_LAG_S
        downs = reader.events("PeerDown", about=maker)
        if not any(max(since, delivery.call.at) < down.at < at + READ_LAG_S for down in downs):
            yield at, f"{delivery.subscription} lists {joined} as down at {delivery.call}"


def _token_deliveries(history: History) -> Iterator[tuple[Delivery, Process, records.TokenCreated]]:
    """Yield each delivery that the promise covers, with its token and the node that made it."""
    tokens = {each.token: (name, each) for name, each in history.all(records.TokenCreated)}
    for call in history.calls("broadcast"):
        for delivery in call.deliveries if call.called.token else ():
            name, token = tokens[call.called.token]
            maker = history.processes[name]
            if delivery.received.listed is not None and _is_promised(delivery, maker, token):
                yield delivery, maker, token


def _is_promised(delivery: Delivery, maker: Process, token: records.TokenCreated) -> bool:
    call, reader = delivery.call, delivery.subscription.process
    if reader.closing_at < delivery.at:
        return False
    follows = any(each.at < call.at for each in reader.all(records.Following))
    if is_sharded(token.channel) and not follows:
        return False
    if is_sharded(token.channel) and maker.gone_at < delivery.at:
        return False  # no call waits for the joins of a node that has ended
    if maker not in (call.process, reader) and not reader.has_discovered(maker, call.at):
        return False
    # Without a confirmation for 10 s, the publisher sends anyway, and warns.
    since = call.at + CONFIRM_S - READ_LAG_S
    return not call.process.warnings("token_unconfirmed", since, delivery.at + READ_LAG_S)


def _still_joined(maker: Process, token: records.TokenCreated, delivery: Delivery) -> list[str]:
    """Return the members of the token that had not begun to leave when the message was read."""
    if maker.gone_at < delivery.at:
        return []
    later = [each for each in maker.all(records.TokenCreated) if each.since < delivery.at]
    return [address for address in token.joined if not any(address in each.left for each in later)]


RULES: Final = (message_before_token, hidden_token_member)
