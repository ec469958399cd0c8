"""`benchmarks.convergence` measures until the replicas agree."""

from statistics import median

import pytest

from benchmarks import convergence
from benchmarks.convergence import CHANNEL, Simulation


def test_each_measurement_ends_with_its_changes_on_all_replicas():
    simulation = Simulation(4, seed=1)

    def check(sample, oldest):
        (view,) = simulation.world.views(CHANNEL)
        assert len(view) == 40
        assert min(view) == f"user-000-{oldest:03}@0"
        return sample

    calm = check(simulation.with_loss(0), 1)
    for faulty in (check(simulation.with_loss(30), 2), check(simulation.after_partition(), 3)):
        assert 0 < calm.took_s < faulty.took_s
        assert 0 < calm.bytes_per_node < faulty.bytes_per_node


@pytest.mark.slow
@pytest.mark.parametrize(
    "nodes", [8, pytest.param(40, marks=[pytest.mark.nightly, pytest.mark.timeout(900)])]
)
def test_replicas_agree_soon_after_broken_connections_and_a_partition(nodes):
    simulation = Simulation(nodes, seed=1)
    broken_s = median(simulation.with_broken_connections().took_s for _ in range(5))
    assert 0.1 < broken_s <= 0.2  # the transport dials again after 0.1 s
    assert median(simulation.after_partition().took_s for _ in range(3)) <= 0.6


def test_bytes_include_the_pushes_that_leave_at_once(monkeypatch):
    monkeypatch.setattr(convergence, "REST_S", (0, 0))
    simulation = Simulation(2, seed=1)
    before = simulation.world.sent_bytes
    assert 2 * simulation.with_loss(0).bytes_per_node == simulation.world.sent_bytes - before


def test_replicas_that_never_agree_give_no_figure(monkeypatch):
    monkeypatch.setattr(convergence, "GIVE_UP_S", 5.0)
    with pytest.raises(TimeoutError, match="no agreement"):
        Simulation(2, seed=1).with_loss(100)


@pytest.mark.parametrize("option", ["--nodes 1", "--real 1", "--loss 100", "--repeat 0"])
def test_impossible_option_is_rejected(option, monkeypatch, capsys):
    monkeypatch.setattr("sys.argv", ["convergence", *option.split()])
    with pytest.raises(SystemExit):
        convergence.main()
    assert f"{option.split()[0]} must be" in capsys.readouterr().err
