"""Turns off the stretching of timeouts under load, for the fixture `fixed_timeouts`."""

from collections.abc import Callable
from importlib import import_module
from typing import Final

VARIABLE: Final = "CRDTPUBSUB_TEST_FIXED_TIMEOUTS"
"""Passes the fixture on to the processes of `tests/support/processes/child.py`."""


def turn_off(assign: Callable[[object, str, int], None] = setattr) -> None:
    assign(import_module("crdtpubsub._protocol.engine.membership.clock"), "SLOWDOWN_MAX", 1)
    assign(import_module("crdtpubsub._protocol.engine.replication.pace"), "PATIENCE_FACTOR", 0)
