"""A backlog between real nodes that lasts exactly as long as a test needs it."""


def flood(sender, channel):
    """Publish more than a new link's send window takes. Return how many messages."""
    count = 40
    for _ in range(count):
        sender.publish_nowait(channel, bytes(20_000))
    return count
