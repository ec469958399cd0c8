"""Prints a hash of all frames and their times for each of some seeded simulated clusters.

    python -m tests.sim.hashes > before.txt
    python -m tests.sim.hashes | diff before.txt -

A restructuring leaves every line as it is.
"""

import argparse

from crdtpubsub.sim import run_world
from crdtpubsub.sim.pipes import MixedPipesWorld
from tests.sim.worlds.edges import run_edges
from tests.sim.worlds.jobs import run_jobs
from tests.sim.worlds.moderation import Moderation

# `run_edges` mixes full and sharded nodes, and uses a broker for an odd seed.
WORLDS = {
    "full": run_world,
    "sharded": lambda seed: run_world(seed, sharded=True),
    "work": lambda seed: run_world(seed, work=True),
    "jobs": run_jobs,
    "pipes": lambda seed: run_world(seed, world_type=MixedPipesWorld),
    "starts-mesh": lambda seed: run_edges(2 * seed),
    "starts-broker": lambda seed: run_edges(2 * seed + 1),
    "removals": lambda seed: run_edges(seed, programs=Moderation),
}


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seeds", type=int, default=4, help="clusters of each kind (default: 4)")
    parser.add_argument("--only", nargs="+", choices=WORLDS, default=WORLDS)
    args = parser.parse_args()
    for name in args.only:
        for seed in range(args.seeds):
            print(name, seed, WORLDS[name](seed).digest, flush=True)


if __name__ == "__main__":
    main()
