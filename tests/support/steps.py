"""Measure the cost of a call in interpreter steps, which do not depend on machine load."""

import sys
import threading
from collections.abc import Callable
from types import CodeType
from typing import Final

from tests.support.interrupts import without_collections

TOOL: Final = 4
"""The identifier of `sys.monitoring` that no known tool takes."""


@without_collections()
def steps(act: Callable[[], object], counts: Callable[[], bool] = lambda: True) -> int:
    """Count the steps of `act` and its callees in this thread while `counts` holds."""
    taken, thread = 0, threading.get_ident()

    def on_step(_code: CodeType, _offset: int) -> None:
        nonlocal taken
        if threading.get_ident() == thread and counts():  # other threads must not write
            taken += 1

    monitoring, step = sys.monitoring, sys.monitoring.events.INSTRUCTION
    monitoring.use_tool_id(TOOL, __name__)
    monitoring.register_callback(TOOL, step, on_step)
    monitoring.set_events(TOOL, step)
    try:
        act()
    finally:
        monitoring.set_events(TOOL, monitoring.events.NO_EVENTS)
        monitoring.free_tool_id(TOOL)
    return taken
