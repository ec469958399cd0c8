"""Slows the workload down on a machine that cannot keep up with it.

The rules excuse only the faults of the plan, and saturated cores would be another fault.
"""

from __future__ import annotations

import os
import time
from typing import Final

from tests.histories.settings import HOSTS

CORES_PER_SERVICE: Final = 0.5 * (os.cpu_count() or 1) / len(HOSTS)
"""The other half of the machine is for the proxies, brokers and scripts, and for recoveries."""
SLOWDOWN_MAX: Final = 5.0
RECOVERY_PER_S: Final = 0.97
"""The slowdown fades slowly, because an outage only postpones work."""


class Pace:
    def __init__(self, style):
        self.slowdown = 1.0
        self._style = style

    async def rest(self, seconds):
        await self._style.sleep(seconds * self.slowdown)

    async def adapt_for_a_second(self):
        cpu_before_s = time.process_time()
        await self._style.sleep(1)
        load = (time.process_time() - cpu_before_s) / CORES_PER_SERVICE
        slowdown = self.slowdown * max(load, RECOVERY_PER_S)
        self.slowdown = min(max(slowdown, 1.0), SLOWDOWN_MAX)
