"""The quick tests, which `python -m tests` runs. They get the mark `quick`."""

from typing import Final

import pytest

WHOLE: Final = None
QUICK: Final = {
    # Convergence and the protocol
    "tests/crdt": WHOLE,
    "tests/protocol": WHOLE,
    "tests/project/test_reference.py": WHOLE,
    # Simulated clusters
    "tests/sim/test_worlds.py": WHOLE,
    "tests/sim/delivery/test_deliveries.py": WHOLE,
    "tests/sim/failures/test_detection.py": WHOLE,
    "tests/sim/failures/test_partitions.py": WHOLE,
    "tests/sim/failures/test_restarts.py": WHOLE,
    "tests/sim/membership/test_joins.py": WHOLE,
    "tests/sim/membership/test_leaves.py": WHOLE,
    "tests/sim/membership/test_sharding.py": WHOLE,
    "tests/sim/work/test_groups.py": WHOLE,
    "tests/sim/work/test_requests.py": WHOLE,
    # The contract
    "tests/contract/test_public_api_only.py": WHOLE,
    "tests/contract/membership/test_basics.py": WHOLE,
    "tests/contract/membership/test_members.py": WHOLE,
    "tests/contract/membership/test_watch.py": WHOLE,
    "tests/contract/membership/test_processes.py": "test_five_operations_on_three_processes",
    "tests/contract/messages/test_basics.py": WHOLE,
    "tests/contract/messages/test_order.py": WHOLE,
    "tests/contract/messages/test_slow_readers.py": (
        "test_small_queue_that_waits_loses_nothing_of_a_burst"
    ),
    "tests/contract/requests/test_basics.py": WHOLE,
    "tests/contract/jobs/test_acks.py": WHOLE,
    "tests/contract/jobs/test_queue_groups.py": WHOLE,
    "tests/contract/jobs/test_finished.py": "test_next_read_finishes_a_job",
    "tests/contract/jobs/test_prefetch.py": "test_busy_worker_holds_only_its_prefetch",
    "tests/contract/lifecycle/test_start_and_close.py": WHOLE,
    "tests/contract/storage/test_lasting_channels.py": (
        "test_lasting_channels_and_their_deletions_survive_a_restart"
    ),
    # Encryption
    "tests/transport/broker/test_connection.py": "test_client_certificate",
    "tests/transport/test_security.py": "test_nodes_with_one_secret_connect",
    # What is built on the API
    "tests/cli/test_verbs.py": "test_cli_pub_waits_for_the_first_member",
    "tests/coordination/test_election.py": "test_candidates_lead_one_after_the_other",
    "tests/streams/test_api.py": "test_readers_before_during_and_after_the_writer",
    # Integrations
    "tests/integrations/asgi/test_channels.py": (
        "test_browsers_on_two_workers_share_presence_and_messages"
    ),
    "tests/integrations/django/test_processes.py": (
        "test_two_servers_a_view_and_a_command_reach_all_browsers"
    ),
    "tests/integrations/socketio/test_workers.py": "test_rooms_span_servers_of_all_kinds",
    "tests/integrations/test_broadcaster.py": "test_messages_reach_subscribers_in_other_processes",
    "tests/integrations/test_metrics.py": "test_http_scrape_reports_the_node_counters",
    "tests/integrations/test_rq.py": "test_finished_job_is_no_crash",
    "tests/integrations/test_uwsgi.py": "test_application_may_replace_the_hook",
}
"""A directory or file, and which of its tests is quick. The longest path that contains a test
decides, unless the test has the mark `slow`."""


def is_quick(item: pytest.Item) -> bool:
    file, function = item.nodeid.partition("::")[0], item.name.partition("[")[0]
    paths = [path for path in QUICK if _is_within(file, path)]
    is_listed = bool(paths) and QUICK[max(paths, key=len)] in (WHOLE, function)
    return is_listed and not item.get_closest_marker("slow")


def has_quick_tests(file: str) -> bool:
    return any(_is_within(file, path) for path in QUICK)


def _is_within(file: str, path: str) -> bool:
    return file == path or file.startswith(f"{path}/")
