"""A full queue evicts around its commands."""

from hypothesis import given
from hypothesis import strategies as st

from crdtpubsub._protocol.wire.payload import pack
from crdtpubsub._runtime.clients.commands import Commands
from crdtpubsub._runtime.clients.mailbox import (
    ClientOptions,
    IntegrationOptions,
    Mailbox,
    QueueTotals,
)
from crdtpubsub._runtime.clients.message import Message, Run
from crdtpubsub.names import NodeId

SENDER = NodeId("0" * 32)
READ = None
steps = st.lists(st.none() | st.lists(st.booleans(), min_size=1, max_size=5), max_size=30)
"""Each is a read, or a run of messages; True is a command."""


def mailbox_for(count):
    commands = Commands(lambda message: message.channel == "command")
    options = ClientOptions(
        max_pending=count, on_gap=lambda: None, integration=IntegrationOptions(commands=commands)
    )
    return Mailbox(fan_out=QueueTotals(), options=options)


def message(channel, number):
    return Message(channel, pack(number, 100), SENDER, {})


@given(steps)
def test_commands_are_kept_in_their_order(steps):
    limit = max(sum(sum(step or ()) for step in steps), 1)
    mailbox = mailbox_for(limit)
    sent, read = [], []
    for step in steps:
        if step is READ:
            read.append(mailbox.take())
            continue
        messages = [message("command" if x else "event", len(sent) + i) for i, x in enumerate(step)]
        sent += messages
        if not mailbox.put_run(run := Run.of(messages)):
            mailbox.put_singly(run)
        assert mailbox.pending <= limit
    numbers = [x.data for x in [*read, *iter(mailbox.take, None)] if x is not None]
    assert numbers == sorted(set(numbers))
    assert {x.data for x in sent if x.channel == "command"} <= set(numbers)
    assert len(numbers) + mailbox.dropped == len(sent)


@given(steps, st.sets(st.integers(0, 30)))
def test_peeking_finds_each_queued_command(steps, peeks):
    mailbox = mailbox_for(max(sum(sum(step or ()) for step in steps), 1))
    queued, peeked = set(), set()
    for index, step in enumerate(steps):
        if step is not READ:
            for place, is_command in enumerate(step):
                number = 10 * index + place
                run = Run("command" if is_command else "event", SENDER, [pack(number, 100)])
                if not mailbox.put_run(run):
                    mailbox.put_singly(run)
                if is_command:
                    queued.add(number)
        elif (item := mailbox.take()) is not None:
            queued.discard(item.data)
        if index in peeks:
            found = {x.data for x in mailbox.peek_commands("command")}
            peeked |= found
            assert found <= queued <= peeked
            assert mailbox.peek_commands("command") == []
