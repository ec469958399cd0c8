"""`crdtpubsub jobs`, and `pub` and `sub` with queue groups."""

import signal
from contextlib import ExitStack

import pytest

from crdtpubsub import SyncNode
from crdtpubsub._api.for_integrations import asyncio_version, runtime_of
from crdtpubsub._runtime.storage.job_store import FILE_NAME
from tests.cli.helpers import WITHIN_S, records, run, run_process, running
from tests.support.nodes import WAIT_S
from tests.support.systems import needs_unix

pytestmark = pytest.mark.net

PURGE = ("mail", "--queue", "senders", "--purge")


def jobs(world, *options, **env):
    done = run(world, "jobs", "--json", *options, **env)
    assert (done.returncode, done.stderr) == (0, "")
    return records(done)


def counts(world, *options, **env):
    """Return "scope/channel/group" -> the jobs that wait, run and were given up."""
    return {
        f"{x['scope']}/{x['channel']}/{x['group']}": (x["waiting"], x["running"], x["given_up"])
        for x in jobs(world, *options, **env)
    }


def publish(scope, numbers, channel="mail", queue="senders"):
    for number in numbers:
        scope.publish(channel, number, queue=queue)


@pytest.mark.parametrize("prefetch", [None, 0])
def test_each_job_is_counted_once_wherever_it_is(world, prefetch):
    with (
        SyncNode() as first,
        SyncNode() as second,
        SyncNode(name="mailer") as node,
        node.subscribe("mail", queue="senders", id="ann", prefetch=prefetch) as ann,
        node.subscribe("idle", queue="sleepers"),
    ):
        for publisher in (first, second, node):
            publisher.wait_for("mail", timeout=WAIT_S)
            publish(publisher, range(3))
            publisher.flush()
        ann.get(timeout=WAIT_S)
        idle, mail = jobs(world)
        (busy,) = mail.pop("busy")
        oldest_s = mail.pop("oldest_s")
        assert mail == {
            "scope": "default", "channel": "mail", "group": "senders", "waiting": 8, "running": 1,
            "given_up": 0, "workers": 1,
        }  # fmt: skip
        assert 0 <= busy.pop("running_s") <= oldest_s < WITHIN_S
        assert busy == {"id": "ann", "node": node.id, "name": "mailer", "jobs": 1}
        assert (idle["workers"], idle["waiting"], idle["oldest_s"]) == (1, 0, None)

        head, row, gap, worker_head, worker = run(world, "jobs", "mail").stdout.splitlines()
        assert " ".join(head.split()) == "CHANNEL GROUP WAITING RUNNING GIVEN UP OLDEST WORKERS"
        assert (row.split()[:5], gap) == (["mail", "senders", "8", "1", "0"], "")
        assert " ".join(worker_head.split()) == "CHANNEL GROUP WORKER NODE JOBS RUNNING FOR"
        assert worker.split()[:5] == ["mail", "senders", "ann", "mailer", "1"]


def test_options_select_queues(world):
    with SyncNode() as node:
        publish(node, [1])
        publish(node, [1], "news", "editors")
        publish(node.scope("shop"), [1, 2])
        mail, news, shop = "default/mail/senders", "default/news/editors", "shop/mail/senders"
        assert counts(world) == {mail: (1, 0, 0), news: (1, 0, 0), shop: (2, 0, 0)}
        assert [*counts(world, "mail")] == [mail]
        assert [*counts(world, "--queue", "senders")] == [mail, shop]
        assert [*counts(world, "--scope", "shop")] == [shop]
        assert run(world, "jobs").stdout.startswith("SCOPE ")


@pytest.mark.parametrize("prefetch", [None, 3])
def test_purge_deletes_only_the_waiting_jobs_of_the_named_group(world, prefetch):
    with SyncNode() as node, node.subscribe("mail", queue="senders", prefetch=prefetch) as worker:
        with SyncNode() as publisher, node.subscribe("mail", queue="audit"):
            publisher.wait_for("mail", count=2, timeout=WAIT_S)
            publish(publisher, range(500))
            publish(publisher, [1], "news")
            publish(publisher.scope("shop"), [1])
            publisher.flush()
            job = worker.get(timeout=WAIT_S)
            assert jobs(world, *PURGE, "given-up") == [{"purged": 0}]
            assert jobs(world, *PURGE, "waiting") == [{"purged": 499}]
            assert counts(world) == {
                "default/mail/audit": (500, 0, 0),
                "default/mail/senders": (0, 1, 0),
                "default/news/senders": (1, 0, 0),
                "shop/mail/senders": (1, 0, 0),
            }
        job.nack()  # a running job is still protected, and no backup of the others is adopted
        publish(node, ["new"])
        assert {worker.get(timeout=WAIT_S).data for _ in range(2)} == {0, "new"}
        assert counts(world)["default/mail/senders"] == (0, 1, 0)


@pytest.mark.parametrize(
    "words",
    [
        "--purge waiting",
        "mail --purge waiting",
        "--queue senders --purge given-up",
        "mail --queue senders --purge",
        "mail --queue senders --purge waiting --retry",
        "mail --queue= --purge waiting",
    ],
)
def test_purge_must_name_what_it_deletes(world, words):
    done = run(world, "jobs", *words.split())
    assert (done.returncode, done.stdout) == (2, "")


@pytest.mark.slow
@needs_unix("SIGSTOP")
def test_paused_node_is_named_and_fails_the_command(world):
    with SyncNode() as node, running(world, "node", "--name", "sleeper") as sleeper:
        node.met(1, timeout=WITHIN_S)
        publish(node, [1])
        sleeper.process.send_signal(signal.SIGSTOP)
        done = run(world, "jobs", "--json", "--timeout", "2")
        sleeper.process.kill()
    assert done.returncode == 1
    assert "does not answer, so the result may be incomplete" in done.stderr
    assert [queue["waiting"] for queue in records(done)] == [1]


# -------------------------------------------------------------------- the disk


@pytest.fixture
def give_up(monkeypatch):
    """Return a function that has a node give up some jobs of the group "senders"."""
    monkeypatch.setattr("crdtpubsub._protocol.delivery.jobs.table.RETRY_DELAY_S", 0.0)

    def give_up(node, numbers, channel="mail"):
        with node.subscribe(channel, queue="senders") as worker:
            for number in numbers:
                publish(node, [number], channel)
                for _ in range(3):
                    worker.get(timeout=WAIT_S).nack()

    return give_up


def test_saved_jobs_are_listed_retried_and_purged_while_no_node_runs(world, give_up):
    mail, news = "default/mail/senders", "default/news/senders"
    assert run(world, "jobs").stdout.split()[:2] == ["CHANNEL", "GROUP"]
    with SyncNode() as node:
        give_up(node, range(2))
        give_up(node, range(4), "news")
        publish(node, range(3))
        publish(node, range(5), "news")
    assert counts(world) == {mail: (3, 0, 2), news: (5, 0, 4)}
    assert 0 < jobs(world)[0]["oldest_s"] < WITHIN_S

    assert jobs(world, *PURGE, "waiting") == [{"purged": 3}]
    assert counts(world) == {mail: (0, 0, 2), news: (5, 0, 4)}
    assert jobs(world, "news", *PURGE[1:], "given-up") == [{"purged": 4}]
    assert jobs(world, "news", "--retry") == [{"retried": 0}]
    assert counts(world) == {mail: (0, 0, 2), news: (5, 0, 0)}
    assert run(world, "jobs", "--retry").stdout == "retried 2 jobs\n"
    with SyncNode() as node, node.subscribe("mail", queue="senders") as worker:
        assert [worker.get(timeout=WAIT_S).data for _ in range(2)] == [0, 1]


def test_jobs_on_other_hosts_are_reached_through_their_nodes(world, give_up, tmp_path):
    """Each state directory stands for a host. The command reads none of them itself."""
    with (
        SyncNode(state_dir=tmp_path / "a") as first,
        SyncNode(state_dir=tmp_path / "a"),
        SyncNode(state_dir=tmp_path / "b") as second,
        SyncNode(state_dir=None) as diskless,
    ):
        give_up(first, [1, 2])
        give_up(second, [3])
        give_up(second, [4], "news")
        assert counts(world, "mail") == {"default/mail/senders": (0, 0, 3)}
        assert jobs(world, "news", *PURGE[1:], "given-up") == [{"purged": 1}]
        with diskless.subscribe("mail", queue="senders") as worker:
            assert jobs(world, "--retry") == [{"retried": 3}]
            assert {worker.get(timeout=WAIT_S).data for _ in range(3)} == {1, 2, 3}
        assert counts(world) == {}


def test_damaged_file_is_named_and_fails_the_command(world):
    with SyncNode() as node:
        publish(node, [1])
    file = runtime_of(asyncio_version(node)).state_directory.path / FILE_NAME
    file.write_text("mail\n" * 1000)
    done = run(world, "jobs", "--json")
    assert (done.returncode, done.stdout) == (1, "")
    assert f"cannot use {file}" in done.stderr


# -------------------------------------------------------------------- pub and sub


def test_pub_saves_jobs_while_no_node_runs_and_sub_takes_them_up(world):
    for word in ("one", "two", "three"):
        done = run(world, "pub", "mail", word, "--queue", "senders")
        assert (done.returncode, done.stdout, done.stderr) == (0, "mail: queued for senders\n", "")
    for expected in ("one\ntwo\n", "three\n"):
        count = str(expected.count("\n"))
        done = run(world, "sub", "mail", "--queue", "senders", "--count", count, "--timeout", "60")
        assert (done.returncode, done.stdout) == (0, expected)
    assert counts(world) == {}


def test_idle_worker_takes_up_what_pub_saves_later(world, tmp_path):
    """With an address and no seed, the node is not found: it shares only the disk."""
    with (
        SyncNode(bind="tcp://127.0.0.1:*", state_dir=tmp_path) as node,
        node.subscribe("mail", queue="senders") as worker,
    ):
        done = run(
            world, "pub", "mail", "1", "--queue", "senders", CRDTPUBSUB_STATE_DIR=str(tmp_path)
        )
        assert (done.returncode, node.peers()) == (0, ())
        assert worker.get(timeout=WAIT_S).data == "1"


def test_pub_fails_if_its_job_can_be_kept_nowhere(world):
    done = run(world, "pub", "mail", "one", "--queue", "senders", CRDTPUBSUB_STATE_DIR="none")
    assert (done.returncode, done.stdout) == (1, "")
    assert "saving is off" in done.stderr


@pytest.mark.parametrize(("publisher", "has_worker"), [("command", False), ("script", True)])
def test_later_publisher_passes_saved_jobs_to_another_host(world, publisher, has_worker):
    """The other host's node has no state directory, so it cannot take them up itself."""
    bind = "tcp://127.0.0.1:*"
    first = run_process(world, "pub", "mail", "old", "--queue", "senders", "--bind", bind)
    assert (first.returncode, "saved 1 unfinished job(s)" in first.stderr) == (0, True)
    with SyncNode(bind, state_dir=None) as node, ExitStack() as stack:
        if has_worker:
            worker = stack.enter_context(node.subscribe("mail", queue="senders"))
        if publisher == "command":
            later = run(world, "pub", "mail", "new", "--queue", "senders", "--seed", node.endpoint)
            assert (later.returncode, later.stderr) == (0, "")
        else:
            with SyncNode(seeds=[node.endpoint]) as script:
                script.publish("mail", "new", queue="senders")
        if not has_worker:
            worker = stack.enter_context(node.subscribe("mail", queue="senders"))
        assert {worker.get(timeout=WAIT_S).data for _ in range(2)} == {"old", "new"}
