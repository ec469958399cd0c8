"""A cluster whose network accepts injected faults, through namespaces or proxies."""

from abc import abstractmethod
from collections.abc import Sequence
from itertools import count

from tests.chaos.schedule import Rules, Shape, Way
from tests.support.processes.cluster import STRICT, Cluster, Process


class Arena(Cluster):
    """A cluster with lasting faults. Each fault is a `Rules`, and several can be active."""

    transport = ""
    module = "tests.chaos.child"
    """The program of the processes."""

    def __init__(self, names: Sequence[str], *, flags: tuple[str, ...] = STRICT) -> None:
        super().__init__(flags=flags)
        self.names = tuple(names)
        self._active: dict[int, Rules] = {}
        self._numbers = count()

    async def impose(self, rules: Rules) -> int:
        """Activate `rules`, and return a handle for `lift`."""
        number = next(self._numbers)
        self._active[number] = rules
        await self.obey()
        return number

    async def lift(self, number: int) -> None:
        """Deactivate the rules with this handle."""
        del self._active[number]
        await self.obey()

    async def calm(self) -> None:
        """Deactivate all rules."""
        self._active.clear()
        await self.obey()

    def drops(self, way: Way) -> bool:
        """Whether nothing gets through in that direction."""
        return any(way in rules.drop for rules in self._active.values())

    def rejects(self, way: Way) -> bool:
        """Whether what is sent in that direction is answered by a reset."""
        return any(way in rules.reject for rules in self._active.values())

    def shape(self, way: Way) -> Shape:
        """Return the traffic shaping in that direction."""
        return Rules.of(self._active.values(), way)

    @abstractmethod
    async def obey(self) -> None:
        """Apply the active rules after a change."""

    @abstractmethod
    async def reset(self, one: str, other: str) -> None:
        """Break every connection between two nodes, once."""

    @abstractmethod
    def move(self, process: Process) -> None:
        """Give the process another port at its next start."""
