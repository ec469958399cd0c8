"""The CPU model: each step of a process takes time, and processes can share one CPU limit.

A step costs `STEP_S` before it runs, and the cost of its work afterwards. With half a core, a step
that sends one empty frame runs after 400 µs, and then keeps the CPU busy for another 200 µs.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, Final, Protocol

# The costs in seconds of one core, from which a process computes the result of its `step`. They are
# rounded from measurements of real nodes: 30 idle ones use about 0.1 cores.
STEP_S: Final = 200e-6  # to wake up for a frame, a timer or a connection event
SEND_S: Final = 100e-6  # to send a frame
BYTE_S: Final = 0.3e-6  # to send or receive a byte
HANDSHAKE_S: Final = 2e-3  # to set up a connection

IDLE_CORES: Final = 0.003
"""The cores that an idle node with the default settings needs at these costs."""


class Task(Protocol):
    """What a CPU runs. `Process` is one."""

    def runnable(self, cpu: Cpu) -> bool:
        """Return whether the task has work for this CPU."""

    def step(self) -> float:
        """Do one piece of work, and return its CPU time beyond `STEP_S`."""


class Timer(Protocol):
    """Simulated time. `Medium` is one."""

    now: float

    def at(self, when: float, action: Callable[..., Any], *arguments: Any) -> None:
        """Call `action` at that simulated time."""


class Cpu:
    """A share of `cores` that runs its processes round robin, one step at a time."""

    def __init__(self, timer: Timer, cores: float) -> None:
        self._timer = timer
        self._cores = cores
        self._queue: deque[Task] = deque()  # while it has tasks, a `_run` is scheduled
        self._free_at = timer.now  # when the last step has ended
        self.busy_s = 0.0  # the CPU time of all steps so far

    def wake(self, task: Task) -> None:
        if task not in self._queue:
            self._queue.append(task)
            if len(self._queue) == 1:
                self._schedule()

    def cost_before_step_s(self, task: Task, *, was_idle: bool) -> float:
        """Return the CPU time until the task's next step runs. A finer model overrides this."""
        del task, was_idle
        return STEP_S

    def _schedule(self) -> None:
        now = self._timer.now
        cost_s = self.cost_before_step_s(self._queue[0], was_idle=now > self._free_at)
        self.busy_s += cost_s
        self._timer.at(max(now, self._free_at) + cost_s / self._cores, self._run)

    def _run(self) -> None:
        task = self._queue[0]
        if task.runnable(self):  # it may have been paused or stopped while it was queued
            cost_s = task.step()
            self.busy_s += cost_s
            self._free_at = self._timer.now + cost_s / self._cores
        self._queue.popleft()
        if task.runnable(self):
            self._queue.append(task)
        if self._queue:
            self._schedule()
