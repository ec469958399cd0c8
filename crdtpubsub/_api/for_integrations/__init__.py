"""What the integrations need beyond the public API. They import it from here alone.

It is not public: any release may change it. Each name is described by its docstring.

    access       the private parts of nodes and scopes
    jobs         the jobs that wait for a worker
    joining      joins and removals that wait for peers as `subscribe` does
    starting     sending from a node that has just started
    undelivered  warnings about messages that did not arrive
    scatter      one request to every member
    survey       the statistics and jobs of other nodes

The other names come from the layers below.
"""

from crdtpubsub._api.addressing import key_bytes
from crdtpubsub._api.for_integrations.access import (
    asyncio_version,
    blocking_version,
    counters_of,
    gap_of,
    has_client,
    job_flusher_of,
    known_members,
    learn_members,
    listed_members,
    may_miss_members,
    nodes_with_unknown_members,
    open_client,
    peek_commands,
    possible_owners,
    runtime_of,
    set_max_age,
    with_round_trips,
    without_first_wait,
)
from crdtpubsub._api.for_integrations.jobs import (
    count_waiting_jobs,
    discard_waiting_jobs,
    max_age_of,
    publish_job_nowait,
    purge_saved_jobs,
)
from crdtpubsub._api.for_integrations.joining import (
    ask_silent_peers,
    begin_join,
    collect_changes,
    describe_hidden,
    hidden_strangers,
    invite_and_wait,
    join_and_wait,
    may_be_running,
    may_reconnect,
    remove_channel,
    remove_members,
    remove_within,
    silent_peers,
    skip_peers,
    wait_for_changes,
    wait_for_joins,
    wait_for_owner,
)
from crdtpubsub._api.for_integrations.scatter import Scatter
from crdtpubsub._api.for_integrations.starting import (
    answers_due_within_s,
    awaited_dials,
    check_node,
    check_node_type,
    confirm_or_hold,
    confirmed_or_silent,
    finds_peers,
    has_receivers,
    is_loading_members,
    limit_after_links,
    load_members,
    publish_and_flush,
    wait_for_all_members,
    wait_for_links,
    wait_until_known,
)
from crdtpubsub._api.for_integrations.survey import survey_jobs, survey_nodes
from crdtpubsub._api.for_integrations.undelivered import (
    Reach,
    causes_of_isolation,
    gap_warning,
    is_cut_off,
    is_open_on_a_peer,
    losses_of,
)
from crdtpubsub._api.hooks.django import create_channel_layers
from crdtpubsub._api.hooks.lifecycle import (
    install_sigterm_hook,
    install_uvicorn_hook,
    report_losses_at_exit,
)
from crdtpubsub._api.node import LOOPBACK, share_connection_settings, shared_as_guest, shared_nodes
from crdtpubsub._api.sharded import ShardedScope
from crdtpubsub._api.sync import copy_docstrings_from
from crdtpubsub._api.validation import (
    check_flag,
    check_handler,
    check_interval,
    check_seconds,
    check_timeout,
    is_whole,
)
from crdtpubsub._protocol.trips import ANSWER_TRIPS, RECONNECT_TRIPS, TRANSFER_TRIPS
from crdtpubsub._protocol.wire.limits import PAYLOAD_BYTES_MAX
from crdtpubsub._protocol.wire.messages import (
    JobsAction,
    JobsRequest,
    QueueName,
    QueueRow,
    StatsReply,
)
from crdtpubsub._protocol.wire.payload import check_payload, pack, unpack
from crdtpubsub._runtime.clients.candidates import ELECTION_PREFIX, leaderships
from crdtpubsub._runtime.clients.commands import Commands
from crdtpubsub._runtime.clients.leader_jobs import LeaderJob
from crdtpubsub._runtime.clients.mailbox import MAX_PENDING_BYTES
from crdtpubsub._runtime.operations.surveys import NodeReport
from crdtpubsub._runtime.reports.browser_counters import (
    BROWSER_COUNTERS,
    BROWSER_FAMILIES,
    BROWSER_GAUGES,
    CLOSE_CODES,
)
from crdtpubsub._runtime.reports.counters import MEANINGS
from crdtpubsub._runtime.reports.gaps import GAP_CAUSES
from crdtpubsub._runtime.reports.logs import child_log, log_fields
from crdtpubsub._runtime.reports.throttle import Throttle
from crdtpubsub._transport.broker.urls import read_broker
