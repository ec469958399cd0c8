"""Keeps apart two applications that have both left their cluster unnamed.

The nodes of one host find each other through a directory, in which each has an *entry*. An unnamed
node records its Python environment there, and another environment means another application. A node
writes its entry before it scans the directory. So of two that start together, at least one sees the
other and refuses to start. A broker has no such entries, so its nodes always need a name.

A running node never dials another application, which it may find after the directory was deleted.

A *guest* is a shared node that only Django's layer or logout has used. It records no environment,
because `SECRET_KEY` separates the layers of two projects. Nothing separates the other channels, so
the node records its environment before `Node.shared` returns it to other code.
"""

import os
import sys
from collections.abc import Callable, Iterable

from crdtpubsub.errors import ConfigError


class UnnamedApplication:
    """The application of a node that has neither a cluster name nor a secret."""

    def __init__(self) -> None:
        self.environment = repr(os.path.realpath(sys.prefix))  # `repr` gives one line of UTF-8
        self._recorded: dict[str, str] = {}  # the environments of the last scan, by endpoint

    def find_others(
        self, endpoints: Iterable[str], environment_of: Callable[[str], str]
    ) -> dict[str, str]:
        """Return the environments of the nodes of other applications, by endpoint.

        `environment_of` reads the entry of a node, and returns '' if that records no environment.
        """
        self._recorded = {x: self._recorded.get(x) or environment_of(x) for x in endpoints}
        return {
            endpoint: environment
            for endpoint, environment in self._recorded.items()
            if environment not in ("", self.environment)
        }


def needs_name(others: str) -> ConfigError:
    """Return the error for an unnamed node that would share its channels with `others`."""
    return ConfigError(
        f"this node has no cluster name, so it would share all channels with {others}; give each "
        "application its own name in CRDTPUBSUB_CLUSTER or cluster=. To share the cluster, or to "
        "keep the channels that were stored without a name, set CRDTPUBSUB_CLUSTER=default"
    )
