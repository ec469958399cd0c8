"""Checks that a node's clients get the messages of each sender in the order of sending.

Consecutive jobs of one frame are queued worker by worker. Such a *run* keeps its order for each
worker, and towards all messages before and after it.
"""

from crdtpubsub.sim.process import Process


class ArrivalOrder:
    """Takes the arrivals of one node, in the order of its `Process.delivered`."""

    def __init__(self) -> None:
        self._latest: dict[Process, int] = {}  # the highest number of each sender
        self._run: int | None = None
        self._latest_before_run: dict[Process, int] = {}
        self._latest_in_run: dict[tuple[Process, str], int] = {}  # by sender and client

    def add(self, sender: Process, number: int, client: str, run: int | None) -> bool:
        """Return False if a later message has overtaken this one. See `Process.job_runs`."""
        if run is None or run != self._run:
            self._run = run
            self._latest_before_run = self._latest.copy()
            self._latest_in_run = {}
        before_run = self._latest_before_run.get(sender, 0)
        if number < self._latest_in_run.get((sender, client), before_run):
            return False
        self._latest_in_run[sender, client] = number
        self._latest[sender] = max(number, self._latest.get(sender, 0))
        return True
