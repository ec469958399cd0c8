"""What an object keeps, and what a call does, measured from outside and without a clock."""

import gc
import sys
from collections import Counter
from collections.abc import Callable
from types import FunctionType, ModuleType


def count_reachable(root: object) -> int:
    """Count the objects that `root` keeps alive, apart from classes, modules and functions."""
    seen, unvisited = {id(root)}, [root]
    while unvisited:
        for found in gc.get_referents(unvisited.pop()):
            if id(found) not in seen and not isinstance(found, type | ModuleType | FunctionType):
                seen.add(id(found))
                unvisited.append(found)
    return len(seen)


def count_calls(work: Callable[[], object]) -> Counter[str]:
    """Run `work`, and count its calls of Python and C functions by their qualified names."""
    calls: Counter[str] = Counter()

    def count(frame, event, function):
        if event in ("call", "c_call"):
            calls[frame.f_code.co_qualname if event == "call" else function.__qualname__] += 1

    sys.setprofile(count)
    try:
        work()
    finally:
        sys.setprofile(None)
    return calls
