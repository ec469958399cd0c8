"""The running node: drives the engine with real sockets and a real clock."""

from crdtpubsub.concurrency.bell import Bell
from crdtpubsub.runtime.exitbox import ExitBox
from crdtpubsub.runtime.feed import Feed
from crdtpubsub.runtime.inbox import Inbox
from crdtpubsub.runtime.mailbox import MAX_PENDING_BYTES, Mailbox, Overflow
from crdtpubsub.runtime.message import Exit, Message, Replied
from crdtpubsub.runtime.notices import Notice, NoticeFeed
from crdtpubsub.runtime.pending_request import PendingRequest
from crdtpubsub.runtime.receipts import Outcome, Receipt
from crdtpubsub.runtime.recipient import To
from crdtpubsub.runtime.runtime import Runtime
from crdtpubsub.runtime.ticket import Ticket
from crdtpubsub.runtime.watch_feeds import WatchFeed

__all__ = [
    "MAX_PENDING_BYTES",
    "Bell",
    "Exit",
    "ExitBox",
    "Feed",
    "Inbox",
    "Mailbox",
    "Message",
    "Notice",
    "NoticeFeed",
    "Outcome",
    "Overflow",
    "PendingRequest",
    "Receipt",
    "Replied",
    "Runtime",
    "Ticket",
    "To",
    "WatchFeed",
]
