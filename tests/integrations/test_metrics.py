"""`crdtpubsub.metrics` as Prometheus sees it: scraped over HTTP, and parsed by its own parser."""

import subprocess
import sys
from collections import defaultdict
from types import SimpleNamespace

import pytest

from crdtpubsub import Stats, SyncNode
from crdtpubsub._runtime.reports.counters import MEANINGS
from tests.integrations.scraping import collectors, scraped
from tests.support.coroutines import async_test
from tests.support.nodes import WAIT_S, message, nodes, wait_until

LABELS = ("counter", "state", "result", "code", "cause", "reason")
WITHOUT = """
import sys
sys.modules["prometheus_client"] = None
try:
    import crdtpubsub.metrics
except ImportError as error:
    print(error)
"""


@async_test
async def test_http_scrape_reports_the_node_counters():
    metrics = collectors()
    async with nodes(2) as (a, b):
        ann = a.client("zoe7")
        await ann.join("lobby42", wait="all", timeout=20)
        await b.publish("lobby42", b"x" * 100)
        await message(ann)
        with scraped(metrics.NodeCollector(a)) as scrape:
            seen = scrape()
            assert seen["crdtpubsub_running", ()] == 1
            assert seen["crdtpubsub_peers", (("state", "alive"),)] == 1
            assert seen["crdtpubsub_peers", (("state", "down"),)] == 0
            assert seen["crdtpubsub_peers_linked", ()] == 1
            assert seen["crdtpubsub_channels", ()] == 1
            assert seen["crdtpubsub_members", ()] == seen["crdtpubsub_clients", ()] == 1
            assert seen["crdtpubsub_messages_delivered_total", ()] == 1
            assert seen["crdtpubsub_publications_received_total", ()] == 1
            assert seen["crdtpubsub_received_bytes_total", ()] > 100
            labels = {key for _, pairs in seen for key, _ in pairs}
            # Nothing that grows with the cluster.
            assert labels == {*LABELS, "cluster_name", "node_id"}
            text = " ".join(f"{name}{pairs}" for name, pairs in seen)
            assert not any(word in text for word in ("lobby42", "zoe7", a.id, b.id))
            await a.close()
            assert scrape() == {("crdtpubsub_running", ()): 0}


def test_each_counter_is_exported_once_with_the_series_and_the_help_of_the_reference():
    metrics = collectors()
    with SyncNode() as node:
        names = {*node.stats().counters, *MEANINGS, "a_counter_of_tomorrow"}
    values = {name: n for n, name in enumerate(sorted(names), 1000)}
    counts = SimpleNamespace(stats=lambda: Stats(values, {}, 0))
    series, helps = defaultdict(list), {}
    for family in metrics.NodeCollector(counts).collect():
        for sample in family.samples:
            labels = "".join(f'{{{key}="{value}"}}' for key, value in sample.labels.items())
            series[sample.value].append(sample.name + labels)
            helps[sample.value] = family.documentation
    for name, value in values.items():
        assert series[value] == [metrics.series_of(name)]
    for name in (*metrics.GAUGES, *metrics.COUNTERS):
        assert helps[values[name]] == MEANINGS[name].replace("`", "")


def test_import_error_names_the_missing_extra():
    done = subprocess.run(
        [sys.executable, "-c", WITHOUT], check=True, capture_output=True, text=True
    )
    assert "pip install 'crdtpubsub[metrics]'" in done.stdout


@pytest.mark.parametrize("all_workers", [False, True])
def test_gauges_of_a_queue_group_count_each_job_once(all_workers):
    metrics = collectors()
    with (
        SyncNode() as publisher,
        SyncNode() as node,
        node.subscribe("mail", queue="senders") as worker,
        scraped(metrics.NodeCollector(publisher, all_workers=all_workers)) as scrape_publisher,
        scraped(metrics.NodeCollector(node)) as scrape_worker,
    ):

        def total(name):
            samples = [
                *scrape_publisher().items(),
                *({} if all_workers else scrape_worker()).items(),
            ]
            return sum([value for (x, _), value in samples if x == f"crdtpubsub_{name}"])

        publisher.wait_for("mail", timeout=WAIT_S)
        for number in range(5):
            publisher.publish("mail", number)
        publisher.flush()
        worker.get(timeout=WAIT_S)
        labels = ("channel", "mail"), ("group", "senders"), ("scope", "default")
        assert scrape_worker()["crdtpubsub_group_workers", labels] == 1
        assert (total("group_jobs"), total("group_running_jobs")) == (5, 1)
        assert total("jobs_sent_total") == total("jobs_received_total") == 5
        wait_until(lambda: total("group_longest_run_seconds") > 0.05)
        assert total("group_oldest_job_seconds") > 0.05

        for _ in range(4):
            job = worker.get(timeout=WAIT_S)
        job.ack()
        wait_until(lambda: total("jobs_finished_total") == 5)
        assert (total("group_jobs"), total("group_longest_run_seconds")) == (0, 0)


def test_smallest_queue_groups_share_one_series():
    metrics = collectors()
    with SyncNode() as node, scraped(metrics.NodeCollector(node)) as scrape:
        for number in [*range(150), 149]:
            node.publish(f"user {number}", "hello", queue="mail")
        jobs = {
            dict(labels)["channel"]: value
            for (name, labels), value in scrape().items()
            if name == "crdtpubsub_group_jobs"
        }
    assert (len(jobs), sum(jobs.values())) == (metrics.GROUPS_MAX, 151)
    assert (jobs["user 149"], jobs[""]) == (2, 51)
