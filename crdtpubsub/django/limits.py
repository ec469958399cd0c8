"""What the settings `capacity` and `expiry` limit, if they are set and if they are not."""

from typing import NamedTuple


class Capacity(NamedTuple):
    """The capacity of one channel."""

    messages: int
    """With this many unread messages, `send` raises `ChannelFull`."""
    is_set: bool
    """Whether the application chose that number. Only then does it also limit `group_send`."""


class Expiry(NamedTuple):
    """The expiry of one layer."""

    seconds: float
    """How long a message waits for a worker, or for a process that does not answer."""
    idle_s: float
    """How long an inbox stays open if its reader may have ended."""
    is_set: bool
    """Whether the application chose the time. Only then does it also apply to a live reader."""
