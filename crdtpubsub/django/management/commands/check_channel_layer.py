"""`manage.py check_channel_layer`: which processes this one reaches, and why not the others."""

import asyncio
from typing import Any, Final

from channels.layers import get_channel_layer
from django.core.management.base import BaseCommand, CommandError, CommandParser

from crdtpubsub import Scope
from crdtpubsub._api.for_integrations import wait_until_known
from crdtpubsub._util.text import escape
from crdtpubsub.django.channel_layer import ChannelLayer
from crdtpubsub.django.isolation import causes, describe_peers

WAIT_S: Final = 10.0
"""The longest wait for processes that are slow to answer."""


class Command(BaseCommand):  # type: ignore[misc,unused-ignore]
    """Joins the cluster as any process of the project does, and sends nothing."""

    help = (
        "List the processes that the channel layer reaches, and why it does not reach the others. "
        "Run it as the user, and with the environment, of the process whose messages are lost. "
        "Exit 1: no process of the project was reached."
    )
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        """See Django."""
        parser.add_argument("--layer", default="default", help="the alias in CHANNEL_LAYERS")

    def handle(self, *_: Any, layer: str, **__: Any) -> None:
        """See Django."""
        backend = get_channel_layer(layer)
        if not isinstance(backend, ChannelLayer):
            raise CommandError(
                f"CHANNEL_LAYERS[{layer!r}] must be a crdtpubsub.django.ChannelLayer, "
                f"got {backend!r}"
            )
        scope = asyncio.run(_join(backend))
        peers = describe_peers(scope)
        for peer, reached, text in peers:
            verdict = "reached    " if reached else "NOT reached"
            self.stdout.write(escape(f"{verdict} {peer.name}: {text}"))
        if not any(reached for _, reached, _ in peers):
            raise CommandError(
                "no process of this project was reached. A server starts its node with its first "
                f"consumer, so connect a client first. {escape(causes(scope))}"
            )
        self.stdout.write(f"Is a process missing? {escape(causes(scope))}")


async def _join(layer: ChannelLayer) -> Scope:
    """Start the layer's node, and wait for the members of the other processes."""
    scope = (await layer._ready()).scope  # noqa: SLF001
    await wait_until_known(scope, WAIT_S)
    return scope
