"""Every kind of random world. Each runs one seed, and raises `AssertionError` if a check fails.

    python -m tests.sim.random_worlds jobs 0 100   # prints the seeds from 0 to 99 that fail

Add a seed that has found a fault to `test_found_seeds.py`.
"""

import argparse
from functools import partial

from crdtpubsub.sim.pipes import MixedPipesWorld
from tests.sim.broker_faults import run_broker_faults
from tests.sim.churn import run_site
from tests.sim.clusters import Mesh
from tests.sim.overload import overloaded_world
from tests.sim.pinned import check_world
from tests.sim.rolling_restarts import run_rolling_restarts
from tests.sim.subscriptions import SubscribingWorld, run_subscriptions
from tests.sim.synced import in_bad_weather
from tests.sim.worlds.edges import run_edges
from tests.sim.worlds.jobs import run_jobs
from tests.sim.worlds.lasting import LastingHistory
from tests.sim.worlds.moderation import Moderation
from tests.sim.worlds.readers import run_readers


class DefaultsWorld(Mesh):
    """Ignores the settings that `run_world` draws, which are never the defaults."""

    def __init__(self, *arguments, config, **options):
        super().__init__(*arguments, **options)


WORLDS = {
    "members": check_world,
    "sharded": partial(check_world, sharded=True),
    "work": partial(check_world, work=True),
    "defaults": partial(check_world, work=True, world_type=DefaultsWorld),
    "pipes": partial(check_world, world_type=SubscribingWorld),
    "broker": run_broker_faults,
    "edges": run_edges,
    "removals": partial(run_edges, programs=Moderation),
    "jobs": run_jobs,
    "readers": run_readers,
    "lasting": lambda seed: LastingHistory(seed).run(),
    "churn": run_site,
    "tokens": in_bad_weather,
    "overload": overloaded_world,
    "restarts": run_rolling_restarts,
    "subscriptions": run_subscriptions,
    "piped-subscriptions": partial(run_subscriptions, world_type=MixedPipesWorld),
}


def main():
    parser = argparse.ArgumentParser(description="Print the seeds whose worlds fail.")
    parser.add_argument("kind", choices=WORLDS)
    parser.add_argument("first", type=int)
    parser.add_argument("end", type=int, help="one more than the last seed")
    args = parser.parse_args()
    for seed in range(args.first, args.end):
        try:
            WORLDS[args.kind](seed)
        except AssertionError as failure:
            print(f"{args.kind} {seed}: {failure}", flush=True)


if __name__ == "__main__":
    main()
