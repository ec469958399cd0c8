"""Link conditions and the kinds of faults in a simulation.

Each random simulation enables only some kinds of faults. This is swarm testing (Groce et al., ISSTA
2012). With all kinds at once, one fault would mask another. For example, no gap can build up in a
simulation that keeps resetting every link.
"""

from dataclasses import dataclass
from enum import StrEnum
from random import Random
from typing import Final


class CutMode(StrEnum):
    """What a cut does to connections: drop frames, break connections, or also reject new ones."""

    DROP = "drop"  # frames vanish, the connection stays: a cable pulled, a firewall that drops
    BREAK = "break"  # the connection breaks, redials go unanswered
    REJECT = "reject"  # the connection breaks, redials are refused: a firewall that rejects


class Fault(StrEnum):
    """The kinds of faults in a random simulation."""

    CRASH = "crash"  # the process dies; its host refuses connections from then on
    CRASH_MANY = "crash_many"  # several processes die within milliseconds
    VANISH = "vanish"  # the host is gone: silence
    RESTART = "restart"  # a new process on the same endpoint
    INTRUDER = "intruder"  # another process takes a running node's endpoint for a while
    MOVE = "move"  # a new process with the same name on another port
    GOODBYE = "goodbye"  # a node closes, and notifies its peers
    LATE_JOINER = "late_joiner"  # one more node starts
    PAUSE = "pause"  # a process stops running for a while; frames queue at its socket
    SLEEP = "sleep"  # like PAUSE, and the clock stops too
    PARTITION = "partition"  # the nodes are split into two groups that cannot reach each other
    CUT = "cut"  # two nodes cannot reach each other
    ONE_WAY = "one_way"  # like CUT, in one direction only
    RESET = "reset"  # connections break and are made again; the last frames in flight are lost
    LATE = "late"  # like RESET, and surviving frames arrive after those of the next connection
    LAG = "lag"  # a peer reads nothing: the send buffer for it overflows
    SCOPE = "scope"  # a scope is closed and, perhaps, opened again
    SLOW = "slow"  # a process gets little more CPU time than it needs when idle, or less
    THROTTLE = "throttle"  # several processes share one CPU limit


ALL_FAULTS: Final = tuple(Fault)


@dataclass(frozen=True, slots=True)
class Weather:
    """The quality of the simulated network. Real TCP only delays frames; the rest is harsher.

    Attributes:
        delay_s: the delay of each frame, in seconds.
        jitter_s: the longest random delay that is added, in seconds.
        loss: the fraction of frames that is lost.
        duplicate: the fraction of frames that arrives twice.
        shuffle: the fraction of frames that is overtaken by later ones.
    """

    delay_s: float = 0.0005
    jitter_s: float = 0.0005
    loss: float = 0.0
    duplicate: float = 0.0
    shuffle: float = 0.0

    @staticmethod
    def draw(dice: Random, *, loss: float | None = None) -> Weather:
        """Return random conditions, with round trips up to 300 ms, and this `loss` if not None."""
        return Weather(
            delay_s=dice.choice((0.0003, 0.002, 0.02, 0.15)),
            jitter_s=dice.choice((0.0002, 0.002, 0.03)),
            loss=dice.choice((0.0, 0.0, 0.02, 0.1)) if loss is None else loss,
            duplicate=dice.choice((0.0, 0.0, 0.05)),
            shuffle=dice.choice((0.0, 0.0, 0.03)),
        )


CALM: Final = Weather()
