"""Learns the argument of `sys.exit`, which Python hides from exit hooks.

`sys.monitoring` reports the exception that leaves the outermost frame of the main thread. It is
enabled for that code alone, so nothing else runs slower.
"""

import sys
import threading
from contextlib import suppress
from traceback import walk_stack
from types import CodeType


class ExitStatus:
    def __init__(self) -> None:
        self.failure: SystemExit | None = None
        """Set if the program has ended with a status other than 0."""
        self._is_watching = False

    def watch(self) -> None:
        if self._is_watching:
            return
        self._is_watching = True
        innermost = sys._current_frames().get(threading.main_thread().ident or 0)  # noqa: SLF001
        if innermost is None:  # the program has ended, or a server embeds the interpreter
            return
        *_, (outermost, _line) = walk_stack(innermost)
        monitoring = sys.monitoring
        tool = monitoring.OPTIMIZER_ID  # debuggers, coverage and profilers have the others
        with suppress(ValueError):  # it is taken
            monitoring.use_tool_id(tool, "crdtpubsub")
            monitoring.register_callback(tool, monitoring.events.PY_UNWIND, self._on_unwind)
            monitoring.set_local_events(tool, outermost.f_code, monitoring.events.PY_UNWIND)

    def _on_unwind(self, _code: CodeType, _offset: int, error: BaseException) -> None:
        if isinstance(error, SystemExit) and error.code:
            self.failure = SystemExit(error.code)  # the original would keep all its frames alive
