# Alerting rules for Prometheus. They work with and without `NodeCollector(all_workers=True)`.
# They tell clusters apart by name. If one Prometheus scrapes two with the same name, such as staging
# and production, add a label that separates them to each `by (cluster_name)` and `on(cluster_name)`.
groups:
  - name: crdtpubsub
    rules:
      - alert: CrdtPubSubWorkerDown
        expr: crdtpubsub_worker_up == 0 or crdtpubsub_running == 0
        for: 1m
        annotations:
          summary: "A node is paused or closed"
      - alert: CrdtPubSubBrokerDisconnected
        expr: crdtpubsub_broker_disconnected == 1
        for: 30s
        annotations:
          summary: "A node cannot use its Redis or NATS: the log has the cause"
      - alert: CrdtPubSubPeerUnreachable
        expr: crdtpubsub_peers_linked < ignoring(state) crdtpubsub_peers{state="alive"}
        for: 2m
        annotations:
          summary: "A live peer has no direct connection: check the firewall"
      - alert: CrdtPubSubPartition
        # Some node has fewer links than there are other scraped nodes.
        expr: >
          min by (cluster_name) (
            crdtpubsub_node_info * ignoring(cluster_name, node_id) group_left crdtpubsub_peers_linked
          ) + 1 < on(cluster_name)
          count by (cluster_name) (max by (cluster_name, node_id) (crdtpubsub_node_info))
        for: 2m
        annotations:
          summary: "Nodes of {{ $labels.cluster_name }} cannot reach each other: run crdtpubsub doctor"
      - alert: CrdtPubSubPeerCrashed
        expr: increase(crdtpubsub_peers_crashed_total[5m]) > 0
        annotations:
          summary: "A peer ended without closing its node"
      - alert: CrdtPubSubPeerDown
        # A killed peer keeps the state "down" for 20 minutes, so alert on the increase.
        expr: crdtpubsub_peers{state="down"} > crdtpubsub_peers{state="down"} offset 5m
        for: 1m
        annotations:
          summary: "A peer was killed, is paused, or is behind a partition"
      - alert: CrdtPubSubSlowConsumer
        expr: increase(crdtpubsub_messages_dropped_total[5m]) > 0
        annotations:
          summary: "A client reads too slowly and loses messages"
      - alert: CrdtPubSubMessagesLost
        expr: >
          increase(crdtpubsub_publications_refused_total[5m])
          + increase(crdtpubsub_publications_unsent_total[5m])
          + increase(crdtpubsub_publications_returned_total[5m])
          + increase(crdtpubsub_publications_lost_total[5m]) > 0
        annotations:
          summary: "Messages between nodes were refused or lost"
      - alert: CrdtPubSubBacklog
        expr: crdtpubsub_outboxes_bytes + crdtpubsub_mailbox_bytes > 8e6
        for: 5m
        annotations:
          summary: "A peer or a client does not read"
      - alert: CrdtPubSubWorkerStuck
        # Nothing limits the length of a job. Choose a time that your longest job never needs.
        expr: crdtpubsub_group_longest_run_seconds > 900
        annotations:
          summary: "A worker of {{ $labels.group }} in {{ $labels.channel }} has had its job for {{ $value | humanizeDuration }}: run crdtpubsub jobs"
      - alert: CrdtPubSubJobsGivenUp
        expr: increase(crdtpubsub_jobs_given_up_total[5m]) > 0
        annotations:
          summary: "Jobs were given up: find the cause in the log, then run crdtpubsub jobs --retry"
      - alert: CrdtPubSubBrowserErrors
        expr: >
          increase(crdtpubsub_browser_joins_total{result="error"}[5m]) > 0
          or increase(crdtpubsub_browser_events_failed_total[5m]) > 0
        annotations:
          summary: "authorize or an event handler raises: the log has the traceback"
      - alert: CrdtPubSubBrowserMessageInvalid
        expr: increase(crdtpubsub_browser_messages_not_sent_total{reason="invalid"}[5m]) > 0
        annotations:
          summary: "A message cannot be sent to pages: the log names its topic"
      - alert: CrdtPubSubBrowsersRejoin
        expr: increase(crdtpubsub_browser_rejoins_total{cause!="closed"}[5m]) > 0
        annotations:
          summary: "Pages may have missed messages, because of: {{ $labels.cause }}"
      - alert: CrdtPubSubBrowsersClosed
        expr: increase(crdtpubsub_browser_closes_total{code=~"403|1008|1009|1013"}[5m]) > 20
        annotations:
          summary: "Many WebSockets are rejected, or exceed a limit: code {{ $labels.code }}"
      - record: election:crdtpubsub_leader:sum
        # Each node counts once, whichever jobs scrape it.
        expr: >
          sum by (cluster_name, election) (
            max by (cluster_name, election, node_id) (
              crdtpubsub_leader * ignoring(election, cluster_name, node_id)
              group_left(cluster_name, node_id) crdtpubsub_node_info
            )
          )
      - alert: CrdtPubSubNoLeader
        # An election without candidates has no series, so count 0 for those of the last day.
        expr: >
          (
            election:crdtpubsub_leader:sum
            or 0 * max_over_time(election:crdtpubsub_leader:sum[1d])
          ) != 1
        for: 1m
        annotations:
          summary: "The election {{ $labels.election }} has no leader, or several"
      - alert: CrdtPubSubInternalError
        expr: increase(crdtpubsub_internal_errors_total[5m]) > 0
        annotations:
          summary: "A bug in the library: report the traceback in the log"
