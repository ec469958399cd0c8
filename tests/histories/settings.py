"""What the workload, the plan and the judge have to agree on."""

from typing import Final

HOSTS: Final = tuple(f"h{number}" for number in range(5))
"""Each runs one service at a time."""
SCRIPT_HOSTS: Final = tuple(f"script{number}" for number in range(8))
UPLINK: Final = "uplink"
"""The other end of a host's connection to the broker. `Brokered` needs it to sort after hosts."""
MESHES: Final = ("mesh", "netns")
"""The transports with seeds: behind proxies, or in network namespaces."""
BROKERS: Final = ("redis", "nats", "sentinel", "cluster")
FAILOVERS: Final = ("failover", "primary_kill", "primary_pause")

RESUME_S: Final = 10.0
OUTBOX_BYTES: Final = 2**20
CONFIG: Final = {
    "resume_s": RESUME_S,
    "outbox_bytes_max": OUTBOX_BYTES,
    "outbox_high_water_bytes": OUTBOX_BYTES // 4,
}
"""Lower than the defaults, so that a short and light run exceeds these limits."""

# Channels of the default scope. The inbox of each service is a member of the first four.
ALL: Final = "all"
RPC: Final = "rpc"
JOBS: Final = "jobs"
KEYS: Final = "keys"
ONLINE: Final = "online"

# Channels of the sharded scope.
NEWS: Final = "sharded.news"
TASKS: Final = {host: f"sharded.tasks.{host}" for host in HOSTS}
"""A queue group for each host, whose service is the only worker."""

# Channels of both scopes.
ROOMS: Final = ("room0", "room1", "sharded.room0", "sharded.room1")
"""Their subscribers come and go."""
SHIFTS: Final = ("shift", "sharded.shift")
"""The queue groups whose temporary workers keep unsubscribing."""
POOLS: Final = {"pool": "pool_news", "sharded.pool": "sharded.pool_news"}
"""The queue groups whose workers have a prefetch, and the channel of each one's broadcasts."""
STEADY_HOSTS: Final = HOSTS[:2]
"""Their workers stay in `SHIFTS` and `POOLS`. The other hosts have the temporary workers."""
FEEDS: Final = ("feed", "sharded.feed")
"""The channels whose slow readers pace their publishers."""

GROUP: Final = "workers"
"""The name of every queue group."""
JOB_CHANNELS: Final = (JOBS, KEYS, *TASKS.values(), *SHIFTS, *POOLS)


def is_sharded(channel: str) -> bool:
    return channel.startswith("sharded.")
