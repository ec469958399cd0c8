"""Random worlds with every workload behind a broker that fails."""

from random import Random

from crdtpubsub import Config
from crdtpubsub.sim.faults import Weather
from crdtpubsub.sim.jobs.workload import JobWork, has_job_work
from crdtpubsub.sim.listeners import Listeners
from crdtpubsub.sim.work import Work
from tests.sim.worlds.broker import BrokerWorld


def run_broker_faults(seed):
    rng = Random(seed)
    config = Config(resume_s=rng.choice((4.0, 60.0)))
    world = BrokerWorld(seed, rng.randint(3, 5), weather=Weather.draw(rng), config=config)
    workloads = [listeners := Listeners(world, seed), Work(world, seed)]
    if has_job_work(seed):
        workloads.append(JobWork(world, seed))
    for _ in range(150):
        i, seconds = rng.randrange(len(world.slots)), rng.choice((0.0, 0.2, 1.0, 6.0, 12.0))
        match -1 if world.slots[i].paused else rng.randrange(90):
            case 0:
                world.outage(seconds)
            case 1 | 2:
                world.evict(i, seconds)
            case 3:
                world.half_open(i)
            case 4:
                world.pause(i)
                world.later(seconds, world.resume, i)
            case 5:
                rng.choice((world.crash, world.vanish, world.goodbye))(i)
                world.restart(i)
                listeners.subscribe(world.slots[i], promised=True)
                listeners.publish(world.slots[i])
            case roll if roll > 60:
                rng.choice((world.join, world.leave))(i, f"room-{roll % 3}")
        for workload in workloads:
            workload.operate()
        world.run_for(rng.choice((0.0, 0.001, 0.05, 0.8)))
    world.run_for(20.0)
    world.run_until_quiet()
    for workload in workloads:
        workload.last_round()
    world.checks.final()
