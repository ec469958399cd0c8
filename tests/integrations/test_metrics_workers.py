"""One scrape reports all workers of a host, and `promtool` accepts it and the alert rules."""

import os
import re
import signal
import subprocess
from pathlib import Path
from typing import Final

import pytest

pytest.importorskip("yaml", reason="pyyaml is not installed: pip install -e '.[dev]'")

import yaml

from crdtpubsub import SyncNode
from crdtpubsub.coordination import Election
from tests.integrations.scraping import Samples, collectors, scraped
from tests.support import tools
from tests.support.coroutines import async_test
from tests.support.faults import silence
from tests.support.nodes import WAIT_S, nodes, wait_until
from tests.support.workers import STUCK, worker

ALERTS: Final = Path(__file__).resolve().parents[2] / "examples/alerts.yml"

needs_promtool = pytest.mark.skipif(
    tools.missing("promtool") is not None, reason=str(tools.missing("promtool"))
)


def by_pid(samples, name):
    return {int(dict(at)["pid"]): value for (x, at), value in samples.items() if x == name}


def exposition(node, *, all_workers):
    metrics = collectors()
    from prometheus_client import CollectorRegistry, generate_latest  # noqa: PLC0415

    registry = CollectorRegistry()
    registry.register(metrics.NodeCollector(node, all_workers=all_workers))
    return generate_latest(registry).decode()


@pytest.mark.net
def test_scrape_reports_each_worker_and_survives_one_that_is_stopped(tmp_path, monkeypatch):
    me, metrics = os.getpid(), collectors()
    with (
        worker(tmp_path / 'a"b\\.py', STUCK) as stuck,
        SyncNode() as node,
        scraped(metrics.NodeCollector(node, all_workers=True)) as scrape,
    ):
        node.wait_for("jobs", timeout=WAIT_S)
        for number in range(5):
            node.publish("jobs", number)
        node.flush()
        seen: Samples = {}
        up = "crdtpubsub_worker_up"
        wait_until(lambda: seen.update(scrape()) or by_pid(seen, up) == {me: 1, stuck.pid: 1})
        assert by_pid(seen, "crdtpubsub_messages_dropped_total") == {me: 0, stuck.pid: 4}
        assert by_pid(seen, "crdtpubsub_publications_total") == {me: 5, stuck.pid: 0}
        assert by_pid(seen, "crdtpubsub_members") == {me: 1, stuck.pid: 1}
        labels = ("node", node.peers()[0].node[:8]), ("pid", str(stuck.pid))
        assert (up, (*labels, ("program", 'a"b\\.py'))) in seen

        stuck.send_signal(signal.SIGSTOP)
        os.waitpid(stuck.pid, os.WUNTRACED)
        seen = scrape()
        assert by_pid(seen, up) == {me: 1, stuck.pid: 0}
        assert by_pid(seen, "crdtpubsub_members").keys() == {me}
        monkeypatch.setattr("crdtpubsub._runtime.operations.surveys.ENDED_SHOWN_S", 0)
        silence(node, node.peers()[0].node)
        assert by_pid(scrape(), up) == {me: 1, stuck.pid: 0}  # it may still run
        stuck.kill()
        wait_until(lambda: by_pid(scrape(), up) == {me: 1})
        node.close()
        assert scrape() == {("crdtpubsub_running", ()): 0}


# ---------------------------------------------------------------- promtool


def promtool(*arguments, stdin=""):
    done = subprocess.run(
        ["promtool", *arguments], input=stdin, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


FAULTS: Final = {
    "crdtpubsub_worker_up": ("0x10", "CrdtPubSubWorkerDown"),
    "crdtpubsub_running": ("0x10", "CrdtPubSubWorkerDown"),
    "crdtpubsub_broker_disconnected": ("1x10", "CrdtPubSubBrokerDisconnected"),
    'state="alive"': ("2x10", "CrdtPubSubPeerUnreachable"),
    "crdtpubsub_peers_crashed_total": ("0x5 1x5", "CrdtPubSubPeerCrashed"),
    'state="down"': ("0x5 1x5", "CrdtPubSubPeerDown"),
    "crdtpubsub_messages_dropped_total": ("0+1x10", "CrdtPubSubSlowConsumer"),
    "crdtpubsub_publications_refused_total": ("0+1x10", "CrdtPubSubMessagesLost"),
    "crdtpubsub_publications_unsent_total": ("0+1x10", "CrdtPubSubMessagesLost"),
    "crdtpubsub_publications_lost_total": ("0+1x10", "CrdtPubSubMessagesLost"),
    "crdtpubsub_outboxes_bytes": ("9000000x10", "CrdtPubSubBacklog"),
    "crdtpubsub_mailbox_bytes": ("9000000x10", "CrdtPubSubBacklog"),
    "crdtpubsub_group_longest_run_seconds": ("600+60x10", "CrdtPubSubWorkerStuck"),
    "crdtpubsub_jobs_given_up_total": ("0+1x10", "CrdtPubSubJobsGivenUp"),
    'result="error"': ("0+1x10", "CrdtPubSubBrowserErrors"),
    "crdtpubsub_browser_events_failed_total": ("0+1x10", "CrdtPubSubBrowserErrors"),
    'reason="invalid"': ("0+1x10", "CrdtPubSubBrowserMessageInvalid"),
    'cause="pause"': ("0+1x10", "CrdtPubSubBrowsersRejoin"),
    'code="1013"': ("0+10x10", "CrdtPubSubBrowsersClosed"),
    "crdtpubsub_leader": ("0x10", "CrdtPubSubNoLeader"),
    "crdtpubsub_internal_errors_total": ("0+1x10", "CrdtPubSubInternalError"),
}
"""A part of the name of a series -> its values for ten minutes, and the alert that they raise."""


@pytest.mark.nightly
@pytest.mark.outside
@needs_promtool
@pytest.mark.parametrize("all_workers", [False, True])
@async_test
async def test_promtool_accepts_a_scrape_and_each_fault_raises_its_alert(tmp_path, all_workers):
    async with nodes(2) as (node, peer), Election(node, "cron") as election:
        await election.won(timeout=30)
        await node.client().join("mail", queue="senders")
        text = exposition(node, all_workers=all_workers)
        while re.search(r"^crdtpubsub_worker_up.* 0.0$", text, re.MULTILINE):  # a busy machine
            text = exposition(node, all_workers=all_workers)
    promtool("check", "metrics", stdin=text)
    rules = ALERTS.read_text("utf-8")
    (tmp_path / "rules.yml").write_text(rules)
    promtool("check", "rules", tmp_path / "rules.yml")
    alerts = {
        rule["alert"] for rule in yaml.safe_load(rules)["groups"][0]["rules"] if "alert" in rule
    }
    assert alerts == {alert for _, alert in FAULTS.values()} | {"CrdtPubSubPartition"}

    scrape = re.findall(r"^(crdtpubsub_(?!counted).*) (\S+)$", text, re.MULTILINE)
    healthy = {series: f"{float(value):.0f}x10" for series, value in scrape}

    def case(changed, *firing):
        series = [{"series": name, "values": x} for name, x in (healthy | changed).items()]
        expected = [{"labels": f'{{alertname="{alert}"}}', "value": 1} for alert in firing]
        query = 'count by (alertname) (ALERTS{alertstate="firing"})'
        check = {"expr": query, "eval_time": "8m", "exp_samples": expected}
        return {"interval": "1m", "input_series": series, "promql_expr_test": [check]}

    down = next(name for name in healthy if 'state="down"' in name)
    cases = [case({}), case({down: "0 1x10"})]  # a kill alerts for five minutes only
    for part, (values, alert) in FAULTS.items():
        if all_workers or part != "crdtpubsub_worker_up":
            cases.append(case({next(name for name in healthy if part in name): values}, alert))

    def other_node(cluster, node_id, *, linked, leads):
        return {
            f'crdtpubsub_node_info{{job="b",cluster_name="{cluster}",node_id="{node_id}"}}': "1x10",
            'crdtpubsub_peers_linked{job="b"}': f"{linked}x10",
            'crdtpubsub_leader{job="b",election="cron"}': f"{leads}x10",
        }

    leader = next(name for name in healthy if "crdtpubsub_leader" in name)
    cases += [
        case({leader: "1x2 stale"}, "CrdtPubSubNoLeader"),
        case(other_node("default", peer.id[:8], linked=1, leads=0)),
        case(other_node("default", node.id[:8], linked=1, leads=1)),  # it is scraped twice
        case(other_node("shop", "another", linked=0, leads=1)),
        case(other_node("default", peer.id[:8], linked=1, leads=1), "CrdtPubSubNoLeader"),
        case(other_node("default", peer.id[:8], linked=0, leads=0), "CrdtPubSubPartition"),
    ]
    (tmp_path / "test.yml").write_text(
        yaml.safe_dump({"rule_files": ["rules.yml"], "tests": cases})
    )
    promtool("test", "rules", tmp_path / "test.yml")
