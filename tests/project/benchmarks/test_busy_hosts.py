"""`benchmarks.busy_hosts`, and the wait of `subscribe` that it must show."""

import pytest

from benchmarks import busy_hosts
from benchmarks.busy_hosts import Host, Site

NIGHTLY = [pytest.mark.nightly, pytest.mark.timeout(600)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hosts", "seconds", "median_max_ms", "core_max_percent"),
    [
        (8, 1.0, 4.0, 18),
        pytest.param(20, 5.0, 6.0, 16, marks=NIGHTLY),
        pytest.param(50, 5.0, 12.0, 16, marks=NIGHTLY),
    ],
)
def test_subscribe_takes_milliseconds_at_100_rooms_a_second(
    hosts, seconds, median_max_ms, core_max_percent
):
    figures = Site(hosts).measure(100, seconds)
    assert 2.0 < figures.p50_ms <= median_max_ms
    assert 10 < figures.core_percent < core_max_percent
    assert (figures.missed, figures.gaps) == (0, 0)


@pytest.mark.slow
@pytest.mark.parametrize("round_trip_ms", [80, 300])
def test_subscribe_takes_about_one_round_trip_among_distant_hosts(round_trip_ms):
    figures = Site(4, round_trip_ms).measure(50, 2.0)
    assert round_trip_ms < figures.p50_ms < 1.3 * round_trip_ms
    assert (figures.missed, figures.gaps) == (0, 0)


def test_rooms_without_their_message_are_counted(monkeypatch):
    monkeypatch.setattr(busy_hosts, "GIVE_UP_S", 1.0)
    monkeypatch.setattr(Host, "publish", lambda *_: [])
    assert Site(2).measure(20, 0.5).missed == 20 * (busy_hosts.WARM_S + 0.5)


@pytest.mark.parametrize("option", ["--nodes 1", "--rates 0", "--seconds 0", "--round-trip-ms -1"])
def test_impossible_option_is_rejected(option, monkeypatch, capsys):
    monkeypatch.setattr("sys.argv", ["busy_hosts", *option.split()])
    with pytest.raises(SystemExit):
        busy_hosts.main()
    assert f"{option.split()[0]} must be" in capsys.readouterr().err
