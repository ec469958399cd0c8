"""Inject a KeyboardInterrupt at each point where CPython may raise one.

CPython checks for signals when a Python function starts, when a C call returns, and when a loop
jumps back. A `sys.setprofile` hook runs at the first two, and its exception propagates from that
call. (A line tracer would also raise between the body of a `with` and its exit, where CPython
never checks.) `_jumps_back` detects the third.
"""

import dis
import gc
import inspect
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from itertools import pairwise
from types import CodeType, FrameType
from typing import Any, Final

from tests.conftest import NIGHTLY

DENSE, SPARSE = 10, 5
"""The first ten places, and every fifth of the others."""

TOOL: Final = sys.monitoring.PROFILER_ID
"""This module displaces a profiler anyway. Hypothesis takes the id 3, and keeps it."""


@contextmanager
def without_collections() -> Iterator[None]:
    """Keep the finalizers of other tests' garbage out of what is counted or interrupted."""
    collecting = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if collecting:
            gc.enable()


@without_collections()
def interrupted(
    at: int, act: Callable[[], object], *, spared: frozenset[str] = frozenset()
) -> bool:
    """Interrupt `act` at its `at`-th point, and return whether that point was reached.

    Functions named in `spared` (recovery code) are never interrupted. Only nightly runs try every
    point; other runs skip some after the first ones.
    """
    left, within, broken, enters_generator = at, 0, False, False
    if not NIGHTLY and at > DENSE:
        left = DENSE + SPARSE * (at - DENSE)

    def strike() -> None:
        nonlocal left, broken
        if within or broken:
            return
        left -= 1
        if left < 0:
            sys.setprofile(None)
            broken = True
            raise KeyboardInterrupt

    def on_call(frame: FrameType, event: str, _arg: object) -> None:
        nonlocal within, enters_generator
        enters_generator = event == "call" and bool(frame.f_code.co_flags & inspect.CO_GENERATOR)
        if frame.f_code.co_name in spared and event in ("call", "return"):
            within += 1 if event == "call" else -1
        elif _checks_signals(frame, event) and frame.f_code is not here:
            strike()

    def on_unraisable(unraisable: Any) -> None:
        # Closing an unfinished generator looks like a call, but CPython checks for no signal there.
        if not (enters_generator and unraisable.exc_type is KeyboardInterrupt):
            report_unraisable(unraisable)

    here = sys._getframe().f_code
    report_unraisable, sys.unraisablehook = sys.unraisablehook, on_unraisable
    try:
        with _jumps_back(strike):
            sys.setprofile(on_call)
            try:
                act()
            finally:
                sys.setprofile(None)
    except KeyboardInterrupt:
        if not broken:
            raise
    finally:
        sys.unraisablehook = report_unraisable
    return broken


@without_collections()
def everywhere(act: Callable[[], object], handler: Callable[[], object]) -> int:
    """Run `act`, call `handler` wherever a signal handler may run, and return the call count.

    Work that `handler` has deferred is exempt, or the run would never end.
    """
    places = postponed = 0

    def on_call(frame: FrameType, event: str, _arg: object) -> None:
        nonlocal places, postponed
        if frame.f_code.co_name == "_run_postponed" and event in ("call", "return"):
            postponed += 1 if event == "call" else -1
        elif _checks_signals(frame, event) and not postponed:
            places += 1
            handler()  # no event comes of what is called here

    sys.setprofile(on_call)
    try:
        act()
    finally:
        sys.setprofile(None)
    return places - 1  # the last is `setprofile` itself


def _checks_signals(frame: FrameType, event: str) -> bool:
    """CPython makes no check between an `__enter__` that is written in C and the block."""
    if event == "c_return":
        return frame.f_lasti not in _block_entries(frame.f_code)
    return event == "call"


@cache
def _block_entries(code: CodeType) -> frozenset[int]:
    """Find the calls of `__enter__` that begin a `with`."""
    steps = pairwise(dis.Bytecode(code))
    return frozenset(call.offset for load, call in steps if load.opname == "LOAD_SPECIAL")


@contextmanager
def _jumps_back(strike: Callable[[], None]) -> Iterator[None]:
    """Call `strike` where a loop of this thread jumps back.

    Use the instruction event: an exception from the jump event misses the handlers there.
    """
    thread = threading.get_ident()

    def on_instruction(code: CodeType, offset: int) -> object:
        if offset not in _loop_ends(code):
            return sys.monitoring.DISABLE
        if threading.get_ident() == thread:
            strike()
        return None

    instruction = sys.monitoring.events.INSTRUCTION
    sys.monitoring.use_tool_id(TOOL, __name__)
    sys.monitoring.register_callback(TOOL, instruction, on_instruction)
    sys.monitoring.set_events(TOOL, instruction)
    try:
        yield
    finally:
        sys.monitoring.set_events(TOOL, sys.monitoring.events.NO_EVENTS)
        sys.monitoring.free_tool_id(TOOL)


@cache
def _loop_ends(code: CodeType) -> frozenset[int]:
    """Find the backward jumps at which CPython checks for signals."""
    return frozenset(step.offset for step in dis.Bytecode(code) if step.opname == "JUMP_BACKWARD")
