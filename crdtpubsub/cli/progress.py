"""A progress bar on stderr, shown only on a terminal."""

import sys
from typing import Self

lazy from rich.console import Console
lazy from rich.progress import BarColumn, MofNCompleteColumn, Progress, TimeRemainingColumn


class Bar:
    """A progress bar that is erased at the end: `with Bar("worlds", 100) as bar: bar.at(7)`.

    With `quiet`, it is hidden when stdout is a terminal, so that it does not mix with
    machine-readable results.
    """

    def __init__(self, what: str, total: int | None = None, *, quiet: bool = False) -> None:
        """Create a bar; `total` is None if the number of items is unknown."""
        is_shown = sys.stderr.isatty() and not (quiet and sys.stdout.isatty())
        self._progress = _create_progress(what, total) if is_shown else None

    def at(self, done: int) -> None:
        """Show that `done` items are complete."""
        if self._progress is not None:
            (task,) = self._progress.task_ids
            self._progress.update(task, completed=done)

    def __enter__(self) -> Self:
        if self._progress is not None:
            self._progress.start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        if self._progress is not None:
            self._progress.stop()


def _create_progress(what: str, total: int | None) -> Progress:
    count = (MofNCompleteColumn(), what)
    columns = count if total is None else (BarColumn(), *count, TimeRemainingColumn())
    progress = Progress(
        *columns, console=Console(stderr=True), transient=True,
        redirect_stdout=False, redirect_stderr=False,
    )  # fmt: skip
    progress.add_task(what, total=total)
    return progress
