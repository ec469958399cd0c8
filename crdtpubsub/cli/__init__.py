"""The command line: one file per verb. The verbs that join a cluster share these modules.

verbs            registers and runs a verb; its exit code
cluster_options  the options and environment variables that choose the cluster
session          the state of one run, and its node
peer_waits       waits for other nodes, within `--timeout`
peer_warnings    warns of nodes that do not answer
loss_warnings    selects the log records that a command prints
"""
