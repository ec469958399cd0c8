"""Find the instances of a service, and call the least loaded one of a version."""

import logging
import random

from crdtpubsub import Member, QueueFullError, SyncNode, UnreachableError

logger = logging.getLogger(__name__)


class UnavailableError(Exception):
    """No instance of that version replied."""


def instances(node: SyncNode, service: str) -> list[Member]:
    return [
        member
        for member in node.members(service)
        if isinstance(member.meta, dict) and {"version", "load"} <= member.meta.keys()
    ]


def call(node: SyncNode, service: str, version: str, data: object, timeout_s: float = 5) -> object:
    candidates = [each for each in instances(node, service) if each.meta["version"] == version]
    random.shuffle(candidates)  # spreads the calls among instances with equal load
    for member in sorted(candidates, key=lambda each: each.meta["load"]):
        try:
            return node.request(member, data, timeout=timeout_s).data
        except (UnreachableError, TimeoutError, QueueFullError) as error:
            logger.warning("%s failed: %s", member.id, error)
    raise UnavailableError(f"no instance of {service} version {version} replied")
