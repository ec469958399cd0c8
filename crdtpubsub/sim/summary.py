"""The result of a random simulation, and the coverage of rare code paths.

Each rare path increments a counter. `RareWalks` adds up those counters over many simulations, so
that a test can demand that they reach every path.
"""

from dataclasses import asdict, dataclass, field
from typing import Any, Final

RARE: Final = (
    "asked_again",  # a request was refused, and the next member asked
    "asked_gone",  # the member that had a request went away
    "batched",  # publications were encoded together
    "births_met",  # a client's new join arrived before the leave of its older one
    "credits_lapsed",  # an owner did not answer the credit of a free worker in time
    "dirty_repaired",  # a peer showed that it needs no repair of a down node's members
    "gap_link",  # frames of a link were lost
    "gap_shared",  # a node died, and all survivors lack some of its joins
    "gap_told",  # a subscriber missed a message, and `on_gap` was called
    "indirect",  # a node asked others to probe a peer that had not answered it
    "jobs_adopted",  # a node became the owner of another node's jobs
    "jobs_given_up",  # jobs had failed too often, or had no worker for too long
    "jobs_recalled",  # unread jobs went back to their owner
    "jobs_refused",  # a worker had no room for a job, or had left
    "lagging_repaired",  # a peer that read nothing was repaired when it read again
    "late_frame",  # a frame of an older link came late
    "live",  # two member sets differed, so a node sent the sequence numbers of current members
    "picked_again",  # a job was refused, and given to another member
    "pull_many_frames",  # a request for missing members was answered in several frames
    "pull_moved",  # such a request was repeated to another peer
    "purged",  # the state of a down node was deleted
    "received_in_order",  # a frame of messages took the shortcut that bypasses the engine
    "refuted",  # a suspicion was refuted
    "relay_admitted",  # a node was admitted on an answer that a third node relayed
    "resent",  # publications were sent again
    "returned",  # a node that was down came back
    "scope_closed_unheard",  # a node closed a scope while it was partitioned
    "sent_directly",  # a caller sent a frame while the I/O thread slept
    "slept",  # a node was away for longer than a suspicion
    "stubborn",  # two nodes kept having different ranges of an owner, and compared the overlap
    "sums",  # like "live", but for large sets: one checksum for each block of sequence numbers
    "suspect_passed",  # a request went to a healthy member, and not to one on a suspect node
)
"""The counters of the rare paths. The engine increments some, and the simulator the others."""


@dataclass(slots=True)
class Summary:
    """The result of a random simulation.

    `converged` is True if all guarantees held; else `failure` explains what happened, and `replay`
    is the command that repeats the simulation.
    """

    seed: int
    nodes: int
    steps: int = 0  # simulated events, such as timers and arriving frames
    ops: int = 0  # operations of the simulated users, such as joins
    faults: dict[str, int] = field(default_factory=dict)  # how many of each kind
    # The connections that work at the end: all ("mesh"), all but one ("bridge"), or a "tree".
    topology: str = ""
    converged: bool = False
    converged_after_s: float = 0.0  # simulated seconds since the last fault ended
    lasted_s: float = 0.0  # simulated seconds in total
    counters: dict[str, int] = field(default_factory=dict)
    digest: str = ""  # a hash of all frames that arrived; equal for equal runs
    failure: str = ""
    replay: str = ""
    trace: list[str] = field(default_factory=list)

    def as_dict(self) -> dict[str, Any]:
        """Return the summary without its trace as a dict that JSON can write."""
        return {key: value for key, value in asdict(self).items() if key != "trace"}


class RareWalks:
    """How often a batch of simulations took each rare path, and how many simulations did."""

    def __init__(self) -> None:
        self.times = dict.fromkeys(RARE, 0)
        self.worlds = dict.fromkeys(RARE, 0)  # how many simulations took the path

    def add(self, summary: Summary) -> None:
        for path in RARE:
            times = summary.counters.get(path, 0)
            self.times[path] += times
            if times > 0:
                self.worlds[path] += 1

    def __str__(self) -> str:
        return ", ".join(f"{path} x{self.times[path]} in {self.worlds[path]}" for path in RARE)
