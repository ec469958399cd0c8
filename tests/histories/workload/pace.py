"""Slows the workload down on a machine that cannot keep up with it.

The rules excuse only the faults of the plan, and saturated cores would be another fault.
"""

import os
import time
from typing import Final

from tests.histories.settings import HOSTS, STARVED_LAG_S

CORES_PER_SERVICE: Final = 0.5 * (os.cpu_count() or 1) / len(HOSTS)
"""The other half of the machine is for the proxies, brokers and scripts, and for recoveries."""
STARVED_SLOWDOWN_PER_S: Final = 1.5
SLOWDOWN_MAX: Final = 5.0
RECOVERY_PER_S: Final = 0.97
"""The slowdown fades slowly, because an outage only postpones work."""


class Pace:
    def __init__(self, style, round_trip_s):
        self.slowdown = 1.0
        self._starved_lag_s = STARVED_LAG_S + round_trip_s
        self._style = style
        self._lags_s = []

    def note_lag(self, lag_s):
        self._lags_s.append(lag_s)

    async def rest(self, seconds):
        await self._style.sleep(seconds * self.slowdown)

    async def adapt_for_a_second(self):
        cpu_before_s = time.process_time()
        self._lags_s = []
        await self._style.sleep(1)
        load = (time.process_time() - cpu_before_s) / CORES_PER_SERVICE
        # A starved process uses little CPU time, but even its quickest message is late.
        if min(self._lags_s, default=0) > self._starved_lag_s:
            load = max(load, STARVED_SLOWDOWN_PER_S)
        slowdown = self.slowdown * max(load, RECOVERY_PER_S)
        self.slowdown = min(max(slowdown, 1.0), SLOWDOWN_MAX)
