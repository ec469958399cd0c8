"""How the names of Django Channels map to scopes, channels and clients of a node.

Django Channels has two kinds of channel names. A *specific* one has a `!`, and belongs to one
consumer in one process. A *normal* one has none, and any number of workers may read it.

An *inbox* is the queue of one such name in one process. A *listener* is code other than a consumer
that reads a specific channel. It has *lapsed* if its inbox was closed because it had not read for
too long.

Each name maps to several channels of the node, which differ by a prefix. For example, if the normal
channel "jobs" is in the group "chat", these channels exist:

    group.chat     the consumers in the group
    normal.chat    a member that only records that "jobs" is in the group
    direct.chat    a shortcut to the inbox of "jobs". It is used if one process has added "jobs" to
                   the group, and is also its only reader.
    lapsed.chat    a member for each listener that was in the group when it lapsed
    readers.jobs   the workers that read "jobs"
"""

import os
import re
from typing import Final

from django.conf import ENVIRONMENT_VARIABLE, settings
from django.utils.crypto import salted_hmac

from crdtpubsub import Address, NodeId
from crdtpubsub.names import is_node_id, quote

GROUP: Final = "group."
"""The consumers of a group are members of this channel, and get what is published."""
GROUP_OF_NORMAL: Final = "normal."
"""Lists the normal channels of a group, with their names as metadata."""
GROUP_OF_DIRECT: Final = "direct."
"""A shortcut. A sender usually sends a group's message to each normal channel separately. But one
publication to this channel reaches all normal channels whose inboxes have joined it.

The metadata is `[channel name, is active]`. A member that is not active is about to leave, so
senders do not rely on it. The publication is `[data, names that must skip it]`. It names each
normal channel for which the sender does not use the shortcut, so that none gets the message twice.
"""
GROUP_OF_LAPSED: Final = "lapsed."
"""Lists the lapsed listeners of a group, which rejoin it with their next `receive`. Until then, any
process can discard a listener from the group by removing its member here."""
READERS: Final = "readers."
"""The readers of a normal channel are a queue group of this channel."""
READERS_QUEUE: Final = "readers"
"""The name of that queue group."""
SERVERS: Final = "servers"
"""Each process that has had a consumer is a member, so a sender can warn if it reaches none."""

SUFFIX_DIGITS: Final = 4
"""The length of the suffix to the node id that distinguishes two layers of one process."""
_NODE_DIGITS: Final = 32

_SCOPE: Final = re.compile(r"django\.(?P<prefix>.*)\.[0-9a-f]{16}")


def project_key(secret_key: str | bytes | None) -> str | bytes:
    """Return `secret_key`. Its default is Django's `SECRET_KEY`, or is empty outside a project."""
    if secret_key is not None:
        return secret_key
    in_project = settings.configured or os.environ.get(ENVIRONMENT_VARIABLE)
    return settings.SECRET_KEY if in_project else ""


def scope_name(prefix: str, secret_key: str | bytes | None) -> str:
    """Return the scope of a layer, which differs for each `prefix` and `project_key`."""
    secret = project_key(secret_key)
    key = salted_hmac("crdtpubsub.django", prefix, secret, algorithm="sha256").hexdigest()
    return quote(f"django.{prefix}.{key[:16]}")


def prefix_of(scope: str) -> str | None:
    """Return the prefix in a result of `scope_name`; None for any other name."""
    match = _SCOPE.fullmatch(scope)
    return match["prefix"] if match else None


def address_of(channel: str) -> Address | None:
    """Return the address of a consumer; None for a normal channel, or a name of another format."""
    # A specific name is `<prefix>.<node id><suffix>!<random>`.
    process_part, separator, _ = channel.partition("!")
    node_and_suffix = process_part[-(_NODE_DIGITS + SUFFIX_DIGITS) :]
    node = node_and_suffix[:_NODE_DIGITS]
    if not separator or not is_node_id(node):
        return None
    return Address(NodeId(node), channel)


def lapsed_id(channel: str) -> str:
    """Return the id of the client that stands for a listener in `GROUP_OF_LAPSED`."""
    return GROUP_OF_LAPSED + channel
