"""A reader that records its messages and gaps in order."""

from dataclasses import replace
from typing import Any, Final

from crdtpubsub import Message
from tests.support.nodes import PATIENT

GAP: Final = "gap"
RELINKING: Final = replace(
    PATIENT,
    probe_interval_s=0.1,
    probe_timeout_min_s=0.05,
    probe_timeout_max_s=0.09,
    suspicion_mult=500,
    hello_interval_s=0.02,
    redial_interval_s=0.02,
)


class Log(list[Any]):
    """What a reader saw, in order."""

    def gap(self) -> None:
        self.append(GAP)

    def add(self, items: list[Any]) -> None:
        self.extend([item.data if isinstance(item, Message) else item for item in items])
