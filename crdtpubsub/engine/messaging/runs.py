"""Grouping and counting of the publications in a frame."""

from __future__ import annotations

from collections.abc import Sequence

from crdtpubsub.wire.messages import Addressed, Message, Publication, Publications


def runs(messages: Sequence[Message]) -> list[Message | list[Publication]]:
    """Group consecutive publications to the same members into lists, keeping the order."""
    gathered: list[Message | list[Publication]] = []
    run: list[Publication] = []
    channel = scope = ""
    for message in messages:
        if message.__class__ is not Publication or message.exclude or message.after:
            gathered.append(message)
            channel = ""  # not a valid name, so the next publication starts a new list
        elif message.channel == channel and message.scope == scope:
            run.append(message)
        else:
            channel, scope = message.channel, message.scope
            run = [message]
            gathered.append(run)
    return gathered


def unconfirmed(messages: Sequence[Message]) -> int:
    """Count the unconfirmed publications, which loss accounting tracks."""
    if len(messages) == 1 and type(messages[0]) is Publications:  # the common case
        return len(messages[0].payloads)
    kinds = list(map(type, messages))
    count = kinds.count(Publication)
    if Publications in kinds:
        count += sum([len(m.payloads) for m in messages if type(m) is Publications])
    if Addressed in kinds:
        count += sum([type(m) is Addressed and not m.counter for m in messages])
    return count


def without_first(messages: Sequence[Message], skip: float) -> tuple[list[Message], int]:
    """Drop the records that hold the first `skip` unconfirmed publications; also count these."""
    kept: list[Message] = []
    dropped = 0
    for message in messages:
        count = unconfirmed((message,))
        if count and dropped + count <= skip:
            dropped += count
        else:
            kept.append(message)
    return kept, dropped
