"""A worker ends while messages are on their way, and it or the publisher is an earlier release."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cluster.endings import NOT_RETURNED, Crew, count_in
from tests.cluster.remote import networks
from tests.support.releases import RELEASE_0_8, unpack_release

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.timeout(120)]


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpack_release("14ebc1be", tmp_path_factory)  # 0.7.0


@networks("seeds")
@pytest.mark.parametrize("message", ["job", "address"])
def test_new_worker_logs_what_it_cannot_return(kind, message, release, tmp_path):
    crew = Crew(tmp_path, kind, publisher_package=release)
    account = crew.run(message, "close", until=lambda so_far: so_far.worker_log)
    assert count_in(account.worker_log, NOT_RETURNED) == account.missing
    assert account.lost == {}
    assert account.publisher_log == account.flush_errors == []


@networks("seeds", "redis")
def test_closing_new_worker_withholds_its_acknowledgement(kind, release, tmp_path):
    account = Crew(tmp_path, kind, publisher_package=release).run("job", "slow node")
    assert 0 < count_in(account.worker_log, NOT_RETURNED) <= account.missing <= account.lost.total()
    assert count_in(account.publisher_log, r"(\d+) job\(s\) for .* may be lost") >= account.missing


@networks("seeds")
def test_new_publisher_gets_no_returns_from_an_old_worker(kind, release, tmp_path):
    """`Crew` checks that no job is read twice, and that each node understands all frames."""
    account = Crew(tmp_path, kind, leaver_package=release).run("job", "close")
    assert account.lost == {}
    assert account.counters["jobs_rerouted"] == 0
    assert account.publisher_log == account.worker_log == account.flush_errors == []


@networks("redis")
def test_new_publisher_reports_the_jobs_that_a_closing_old_worker_misses(kind, release, tmp_path):
    account = Crew(tmp_path, kind, leaver_package=release).run("job", "node")
    assert account.missing <= account.lost.total()
    assert "returned" not in account.lost
    assert count_in(account.publisher_log, r"(\d+) job\(s\) .* may be lost") >= account.missing


@networks("seeds")
@pytest.mark.parametrize("old", ["publisher_package", "leaver_package"])
def test_drain_loses_no_job(kind, old, release, tmp_path):
    account = Crew(tmp_path, kind, **{old: release}).run("job", "drain")
    assert account.missing == 0
    assert account.lost == {}
    assert account.publisher_log == account.worker_log == account.flush_errors == []


@networks("seeds")
@pytest.mark.parametrize("ending", ["close", "node", "drain"])
@pytest.mark.parametrize(
    ("old", "leaver_prefetch"), [("publisher_package", 0), ("leaver_package", None)]
)
def test_prefetch_loses_no_job_beside_a_release_that_knows_returns(
    kind, ending, old, leaver_prefetch, tmp_path, tmp_path_factory
):
    packages = {old: unpack_release(RELEASE_0_8, tmp_path_factory)}
    crew = Crew(tmp_path, kind, leaver_prefetch=leaver_prefetch, stayer_prefetch=0, **packages)
    account = crew.run("job", ending)
    assert account.missing == 0
    assert account.lost == {}
    assert account.publisher_log == account.worker_log == account.flush_errors == []
