"""The line on a terminal that shows the time so far, and the step that runs."""

import os
import sys
import threading
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from time import monotonic
from typing import Final, TextIO

REDRAW_S: Final = 1.0
"""Rare, because some benchmarks measure the CPU time of this process."""


def width_of(terminal: TextIO) -> int:
    return os.get_terminal_size(terminal.fileno()).columns or 100  # 0 if the size was never set


class Progress:
    """Draws to stderr inside `shown`, and only if that is a terminal."""

    def __init__(self) -> None:
        self.is_shown = False
        self._steps: list[str] = []
        self._began_at = monotonic()
        self._drawn = ""
        self._lock = threading.RLock()

    @contextmanager
    def shown(self) -> Iterator[None]:
        if not sys.stderr.isatty():
            yield
            return
        ended = threading.Event()

        def redraw() -> None:
            while not ended.wait(REDRAW_S):
                self._draw()

        self.is_shown = True
        threading.Thread(target=redraw, daemon=True).start()
        try:
            yield
        finally:
            ended.set()
            with self.erased():
                self.is_shown = False

    @contextmanager
    def step(self, label: str) -> Iterator[None]:
        """Show the label during the block, after those of the enclosing steps."""
        self._steps.append(label)
        self._draw()
        try:
            yield
        finally:
            self._steps.remove(label)

    @contextmanager
    def erased(self) -> Iterator[None]:
        """Make room for other output."""
        with self._lock:
            if self._drawn:
                print(f"\r{' ' * len(self._drawn)}\r", end="", file=sys.stderr, flush=True)
                self._drawn = ""
            yield

    def _draw(self) -> None:
        with self.erased():
            if self.is_shown:
                minutes, seconds = divmod(int(monotonic() - self._began_at), 60)
                text = f"{minutes}:{seconds:02} {' > '.join(self._steps)} "
                self._drawn = text[: width_of(sys.stderr) - 1]
                print(self._drawn, end="", file=sys.stderr, flush=True)


PROGRESS: Final = Progress()


def steps[T](items: Collection[T], label: str = "{}") -> Iterator[T]:
    """Yield each item, and meanwhile show `label.format(item)` and its place, such as 2/5."""
    for number, item in enumerate(items, 1):
        place = f" [{number}/{len(items)}]" if len(items) > 1 else ""
        with PROGRESS.step(label.format(item) + place):
            yield item
