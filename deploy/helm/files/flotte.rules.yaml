# Alerts for Flotte clusters. A cluster is a scrape job of any name; on Kubernetes it is a job in a namespace.
# deploy/docs/monitoring.md explains each alert. `promtool test rules flotte.rules.test.yaml` checks them.
groups:
  - name: flotte
    rules:
      # The process, its machine or the network has failed. A job may have any name and include other targets.
      # A target counts as a node if its job name contains "flotte", if it reported its version or had this alert in the last
      # hour, or if all reachable targets of its job are nodes.
      - alert: FlotteNodeUnreachable
        expr: |
          up{job=~".*flotte.*"} == 0
            or up == 0 and on (namespace, job, instance) (
              last_over_time(flotte_build_info[1h]) or last_over_time(ALERTS{alertname="FlotteNodeUnreachable"}[1h])
            )
            or up == 0 and on (namespace, job) (
              count by (namespace, job) (flotte_build_info) == count by (namespace, job) (up == 1)
            )
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Flotte node {{ $labels.instance }} cannot be scraped"
          description: "No metrics from {{ $labels.instance }} of {{ $labels.job }} for a minute. The cluster tolerates the loss of a minority of its nodes. Restore this node before a second one fails."
          runbook_url: deploy/docs/monitoring.md#flottenodeunreachable

      # The other alerts need a node that answers. Service discovery may even have removed the targets, and `up` with them.
      - alert: FlotteClusterUnreachable
        expr: |
          group by (namespace, job) (last_over_time(flotte_build_info[1h]))
            unless group by (namespace, job) (flotte_build_info)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No node of the Flotte cluster {{ $labels.job }} can be scraped"
          description: "All nodes have stopped, or Prometheus no longer finds or reaches them. This alert ends an hour after the last scrape."
          runbook_url: deploy/docs/monitoring.md#flotteclusterunreachable

      # The other nodes have declared a node Down and keep serving without it.
      - alert: FlotteNodeDown
        expr: max by (namespace, job) (flotte_nodes{state="down"}) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} node(s) of the Flotte cluster {{ $labels.job }} are down"
          description: "Their clients have to reconnect to other nodes; until then, their durable sessions are offline. `flotte ctl nodes` shows which nodes are down."
          runbook_url: deploy/docs/monitoring.md#flottenodedown

      - alert: FlotteReplicasDiffer
        expr: flotte_replicas_differing > 0
        labels:
          severity: critical
        annotations:
          summary: "A replica on the Flotte node {{ $labels.instance }} differs from its leader"
          description: "One of the two has a wrong state. `flotte ctl doctor` tells which."
          runbook_url: deploy/docs/monitoring.md#flottereplicasdiffer

      - alert: FlotteDiskDamaged
        expr: increase(flotte_damaged_files_total[1h]) > 0 or flotte_disk_damaged == 1
        labels:
          severity: warning
        annotations:
          summary: "The Flotte node {{ $labels.instance }} has found a damaged file"
          description: "The node replaces it from memory. Do not restart it while flotte_disk_damaged is 1. Check its disk."
          runbook_url: deploy/docs/monitoring.md#flottediskdamaged

      - alert: FlotteNodeQuarantined
        expr: max by (namespace, job) (flotte_quarantined_nodes) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "A Flotte node has a bad disk, and does not heal"
          description: "Its data is damaged, outdated, cloned or forked. `flotte ctl status` names it. Stop no other node."
          runbook_url: deploy/docs/monitoring.md#flottenodequarantined

      # A repair begins after ten minutes by default. A node that is cut off sees less than the others, so the best view counts.
      - alert: FlotteZoneAtRisk
        expr: |
          max by (namespace, job) (flotte_survives_zone) == 0
            and on (namespace, job) max by (namespace, job) (max_over_time(flotte_zones[1d])) >= 3
        for: 20m
        labels:
          severity: warning
        annotations:
          summary: "The Flotte cluster {{ $labels.job }} may not survive the loss of a zone"
          description: "It has three zones or more, or had them within a day. But a group needs one zone for its majority, or a node names no zone. `flotte ctl status` names it."
          runbook_url: deploy/docs/monitoring.md#flottezoneatrisk

      # One or two nodes never survive a failure.
      - alert: FlotteNoNodeToSpare
        expr: |
          max by (namespace, job) (flotte_survives_nodes) == 0
            and on (namespace, job) max by (namespace, job) (sum without (state) (flotte_nodes)) >= 3
        for: 20m
        labels:
          severity: warning
        annotations:
          summary: "The Flotte cluster {{ $labels.job }} may not survive the loss of one more node"
          description: "A group has only a bare majority of its replicas. `flotte ctl status` names the nodes that must not stop."
          runbook_url: deploy/docs/monitoring.md#flottenonodetospare

      # The meta group's leader grants the serve leases. If no node holds one, there is no quorum.
      - alert: FlotteNoQuorum
        expr: max by (namespace, job) (flotte_lease_seconds_left) <= 0
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: "The Flotte cluster {{ $labels.job }} has no quorum"
          description: "No node holds a serve lease, so none serves clients. A majority of the voters must be running and reach each other; /readyz of each node gives the reason."
          runbook_url: deploy/docs/monitoring.md#flottenoquorum

      # A session group can lose its quorum while the meta group keeps its own. One node is enough to report that. The
      # second part needs metrics from all nodes that are Up, because any of them may be the leader.
      - alert: FlotteGroupLeaderless
        expr: |
          max by (namespace, job) (flotte_groups_without_quorum) > 0
            or count by (namespace, job) (max by (namespace, job, group) (flotte_raft_role) < 3)
            and count by (namespace, job) (flotte_lease_seconds_left > 0) >= max by (namespace, job) (flotte_nodes{state="up"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} group(s) of the Flotte cluster {{ $labels.job }} have no leader"
          description: "Clients of these groups cannot connect, and messages for their durable sessions wait. `flotte ctl status` names the missing replicas."
          runbook_url: deploy/docs/monitoring.md#flottegroupleaderless

      # One node without a lease while another has one: it is cut off, stalled, or declared Down.
      - alert: FlotteLeaseLost
        expr: flotte_lease_seconds_left <= 0 and on (namespace, job) (max by (namespace, job) (flotte_lease_seconds_left) > 0)
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: "Flotte node {{ $labels.instance }} has lost its serve lease"
          description: "The node does not serve its clients and disconnects them after cluster.minority_grace_ms. Check its links to the other nodes, its disk, and whether its machine stalls; /readyz gives the reason."
          runbook_url: deploy/docs/monitoring.md#flotteleaselost

      # Each loss may be too short for FlotteLeaseLost.
      - alert: FlotteLeaseUnstable
        expr: increase(flotte_leases_lost_total[15m]) >= 3
        labels:
          severity: warning
        annotations:
          summary: "Flotte node {{ $labels.instance }} loses its serve lease again and again"
          description: "It has lost the lease at least three times in 15 minutes, and its clients waited each time. Check its CPU limit, its disk and its network."
          runbook_url: deploy/docs/monitoring.md#flotteleaseunstable

      # A node that comes back within a minute raises no other alert.
      - alert: FlotteNodeRestarting
        expr: resets(process_cpu_seconds_total[30m]) >= 3 and on (namespace, job, instance) last_over_time(flotte_build_info[30m])
        labels:
          severity: warning
        annotations:
          summary: "Flotte node {{ $labels.instance }} restarts again and again"
          description: "It has restarted {{ $value }} times in 30 minutes. Its exit code and the end of its log give the reason."
          runbook_url: deploy/docs/monitoring.md#flottenoderestarting

      # Every connect, first subscription to a filter and retained message waits for a sync on a quorum.
      - alert: FlotteFsyncSlow
        expr: histogram_quantile(0.99, sum by (namespace, job, instance, le) (rate(flotte_fsync_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The disk of Flotte node {{ $labels.instance }} is slow to sync"
          description: "1 in 100 syncs of the journal takes longer than {{ $value | humanizeDuration }}. Clients that connect, subscribe or set retained messages wait for it; past cluster.node_down_after_ms the node may be declared down."
          runbook_url: deploy/docs/monitoring.md#flottefsyncslow

      # The node reserves the remaining space for operations that free space.
      - alert: FlotteDiskFull
        expr: flotte_disk_full == 1
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: "The disk of Flotte node {{ $labels.instance }} is full"
          description: "The node refuses retained messages and new clients. It recovers automatically when space is free. Enlarge the volume, or remove the files of other programs."
          runbook_url: deploy/docs/monitoring.md#flottediskfull

      # An early warning. A new snapshot is written before the old one is deleted, so both need space.
      - alert: FlotteDiskFilling
        expr: flotte_disk_free_bytes < 512 * 1024 * 1024 + 2 * flotte_snapshots_bytes and on (namespace, job, instance) flotte_disk_full == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The disk of Flotte node {{ $labels.instance }} is filling up"
          description: "{{ $value | humanize1024 }}B are free on the volume of its data directory. Below 64 MiB plus the size of its largest snapshot, the node refuses retained messages and new clients."
          runbook_url: deploy/docs/monitoring.md#flottediskfilling

      # The remaining file descriptors are reserved for the node's own files.
      - alert: FlotteOpenFilesShort
        expr: flotte_open_files_short == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Flotte node {{ $labels.instance }} is running out of file descriptors"
          description: "It refuses new clients, or soon will. Raise the limit of open files of its process (LimitNOFILE, ulimit -n), or spread its clients over more nodes."
          runbook_url: deploy/docs/monitoring.md#flotteopenfilesshort

      - alert: FlotteMemoryShort
        expr: flotte_memory_above_high_water == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Flotte node {{ $labels.instance }} is short of memory"
          description: "It is above limits.memory_high_water. It refuses new clients and subscriptions, and slows publishers down."
          runbook_url: deploy/docs/monitoring.md#flottememoryshort

      # Snapshots truncate the journal. It grows if snapshots cannot be taken or entries cannot be committed.
      - alert: FlotteJournalLong
        expr: flotte_journal_bytes > 256 * 1024 * 1024 + 4 * flotte_snapshots_bytes
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The journal of Flotte node {{ $labels.instance }} does not get shorter"
          description: "It has {{ $value | humanize1024 }}B. A group without a quorum, or a disk without space for a snapshot, prevents truncation; `flotte ctl status` reports both."
          runbook_url: deploy/docs/monitoring.md#flottejournallong

      - alert: FlotteLimitNear
        expr: max by (namespace, job, limit) (flotte_limit_used_ratio) >= 0.9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The Flotte cluster {{ $labels.job }} is near its limit {{ $labels.limit }}"
          description: "{{ $value | humanizePercentage }} of it is taken. `flotte ctl doctor` names the node, and says what to do."
          runbook_url: deploy/docs/monitoring.md#flottelimitnear

      # Only limits that hit well-behaved clients count. Memory and open files have their own alerts.
      - alert: FlotteClientsRefused
        expr: sum by (namespace, job, result) (rate(flotte_connects_total{result=~"too_many|pending_full|kept|will"}[5m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The Flotte cluster {{ $labels.job }} refuses clients: {{ $labels.result }}"
          description: "A limit has kept clients out for ten minutes. The log names them."
          runbook_url: deploy/docs/monitoring.md#flotteclientsrefused

      # A session missed a message that it should have received. Two reasons do not count as loss: the session ended, or
      # another member of a shared subscription got the message.
      - alert: FlotteCopiesDropped
        expr: sum by (namespace, job, reason) (rate(flotte_copies_dropped_total{reason!~"session_end|share_moved"}[5m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The Flotte cluster {{ $labels.job }} drops messages: {{ $labels.reason }}"
          description: "{{ $value | humanize }} copies a second for five minutes. A subscriber is slower than its publishers, or a limit ([session], [limits]) is too low for this load."
          runbook_url: deploy/docs/monitoring.md#flottecopiesdropped

      # Only the queues in session groups have the label `group`. They hold acknowledged messages, so one drop is enough.
      - alert: FlotteDurableQueueOverflows
        expr: sum by (namespace, job) (increase(flotte_copies_dropped_total{reason="queue_full", group!=""}[2m])) > 0
        labels:
          severity: critical
        annotations:
          summary: "Durable queues of the Flotte cluster {{ $labels.job }} overflow"
          description: "Full queues of durable sessions, shared subscriptions or sinks have dropped or refused messages in the last two minutes. `flotte ctl status` names the queues and the limit."
          runbook_url: deploy/docs/monitoring.md#flottedurablequeueoverflows

      # The nodes tell steady growth from bursts, so this does not wait. 0 means that a queue overflows, which has its own alert.
      - alert: FlotteBacklogFillsUp
        expr: min by (namespace, job) (flotte_backlog_seconds_left > 0) < 1800
        labels:
          severity: warning
        annotations:
          summary: "A backlog of the Flotte cluster {{ $labels.job }} will soon be full"
          description: "At the present growth, a queue or all backlogs of a node reach their limit in {{ $value | humanizeDuration }}. `flotte ctl status` names the queue and the limit."
          runbook_url: deploy/docs/monitoring.md#flottebacklogfillsup

      - alert: FlotteBacklogExpires
        expr: min by (namespace, job) (flotte_backlog_expiry_seconds_left) < 1800
        labels:
          severity: warning
        annotations:
          summary: "A session of the Flotte cluster {{ $labels.job }} will soon expire with queued messages"
          description: "Its client is offline, and the session ends in {{ $value | humanizeDuration }}. `flotte ctl status` names it."
          runbook_url: deploy/docs/monitoring.md#flottebacklogexpires

      - alert: FlotteBacklogExpired
        expr: sum by (namespace, job) (increase(flotte_backlog_expired_total[5m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Sessions of the Flotte cluster {{ $labels.job }} have expired with queued messages"
          description: "The messages are lost. The log names the clients."
          runbook_url: deploy/docs/monitoring.md#flottebacklogexpired

      - alert: FlotteSessionTaken
        expr: sum by (namespace, job) (increase(flotte_backlog_taken_total[5m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Users of the Flotte cluster {{ $labels.job }} have taken the client ids of others"
          description: "The queued messages of those clients are lost. The log names the clients and the users."
          runbook_url: deploy/docs/monitoring.md#flottesessiontaken

      # These messages never reach a session, so FlotteCopiesDropped does not count them.
      - alert: FlotteLinkDrops
        expr: rate(flotte_link_dropped_total[5m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Flotte node {{ $labels.instance }} drops messages for other nodes"
          description: "A full link drops {{ $value | humanize }} QoS 0 messages a second. Another node or the network is too slow."
          runbook_url: deploy/docs/monitoring.md#flottelinkdrops

      # Sum over the cluster: a queue is counted by its group's leader, and leaders change.
      - alert: FlotteQueuesNearlyFull
        expr: sum by (namespace, job) (flotte_queues_nearly_full) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Queues of the Flotte cluster {{ $labels.job }} are nearly full"
          description: "Queues above 80 % of their limits ([session]): {{ $value }}. A full queue drops or refuses messages. `flotte ctl sessions` and `flotte ctl clients` show their owners."
          runbook_url: deploy/docs/monitoring.md#flottequeuesnearlyfull

      - alert: FlotteWorkDoesNotSpread
        expr: max by (namespace, job) (flotte_unspread) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "Some work of the Flotte cluster {{ $labels.job }} does not spread over its nodes"
          description: "More nodes do not make this work lighter. `flotte ctl status` names it, and the command that spreads it."
          runbook_url: deploy/docs/monitoring.md#flotteworkdoesnotspread

      # Clients refuse an expired certificate. A reload installs a new one without dropping connections.
      - alert: FlotteCertificateExpires
        expr: flotte_tls_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        labels:
          severity: warning
        annotations:
          summary: "The certificate of listener {{ $labels.listener }} of Flotte node {{ $labels.instance }} expires"
          description: "Once it has expired, clients do not connect any more. Replace the listener's tls.cert file and its key."
          runbook_url: deploy/docs/monitoring.md#flottecertificateexpires

      - alert: FlotteNodeCertificateExpires
        expr: flotte_tls_node_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        labels:
          severity: warning
        annotations:
          summary: "The cluster certificate of Flotte node {{ $labels.instance }} expires"
          description: "Once it has expired, the node can neither reconnect to other nodes nor start. Replace the files of cluster.tls."
          runbook_url: deploy/docs/monitoring.md#flottenodecertificateexpires

      - alert: FlotteReloadFailed
        expr: flotte_reload_failed > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Flotte node {{ $labels.instance }} runs on outdated files: {{ $labels.part }}"
          description: "The changed files cannot be used, and the next start may fail. `flotte ctl status` names the file and the reason."
          runbook_url: deploy/docs/monitoring.md#flottereloadfailed

      # The list lacks the certificates that were revoked after it was issued.
      - alert: FlotteRevocationListExpired
        expr: flotte_tls_crl_expiry_timestamp_seconds < time()
        labels:
          severity: warning
        annotations:
          summary: "A revocation list of listener {{ $labels.listener }} of Flotte node {{ $labels.instance }} has expired"
          description: "Certificates revoked since then are accepted. With tls.crl_expired = refuse, all clients of that authority are refused. Replace the listener's tls.crl file."
          runbook_url: deploy/docs/monitoring.md#flotterevocationlistexpired

      # Only failures of the last minutes count: without new clients, nothing tells a node that the service is back.
      - alert: FlotteLoginServiceFails
        expr: |
          sum by (namespace, job, service, auth_service) (rate(flotte_auth_requests_total{auth_service=~"login|rules", result!="ok"}[2m])) > 0
            and max by (namespace, job, service, auth_service) (flotte_auth_service_up == bool 0) > 0
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: "The {{ $labels.auth_service }} service of the Flotte cluster {{ $labels.job }} fails"
          description: "New clients that need it are refused, unless auth.http.when_away lets them in. `flotte ctl status` gives the reason."
          runbook_url: deploy/docs/monitoring.md#flotteloginservicefails

      - alert: FlotteKeySetUnreachable
        expr: flotte_auth_service_up{auth_service="jwks"} == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Flotte node {{ $labels.instance }} cannot fetch the keys for tokens"
          description: "It keeps the keys that it has. Tokens of new keys are refused, and so are all tokens after a restart. `flotte ctl status` gives the reason."
          runbook_url: deploy/docs/monitoring.md#flottekeysetunreachable

      # A health check that closes before its header is not counted.
      - alert: FlotteProxyRefused
        expr: sum by (namespace, job) (rate(flotte_connects_total{result="proxy"}[5m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The Flotte cluster {{ $labels.job }} refuses connections at a listener with the PROXY protocol"
          description: "They come from outside the listener's proxies, or have no valid header. The log names the addresses."
          runbook_url: deploy/docs/monitoring.md#flotteproxyrefused

      # One mistyped token is no alert.
      - alert: FlotteAdminRequestsRefused
        expr: sum by (namespace, job, reason) (increase(flotte_admin_requests_refused_total[15m])) >= 10
        labels:
          severity: warning
        annotations:
          summary: "The Flotte cluster {{ $labels.job }} refuses admin requests: {{ $labels.reason }}"
          description: "At least ten were refused in 15 minutes. A program has lost its access, or somebody is guessing. The audit log names the caller."
          runbook_url: deploy/docs/monitoring.md#flotteadminrequestsrefused

      - alert: FlotteBridgeDown
        expr: max by (namespace, job, bridge) (flotte_bridge_up) == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The bridge {{ $labels.bridge }} of the Flotte cluster {{ $labels.job }} is down"
          description: "Messages wait in its queue until that is full. `flotte ctl bridges` gives the reason."
          runbook_url: deploy/docs/monitoring.md#flottebridgedown

      - alert: FlotteBridgeBehind
        expr: max by (namespace, job, bridge) (flotte_bridge_lag_seconds) > 300 and on (namespace, job, bridge) max_over_time(flotte_bridge_up[5m]) == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The bridge {{ $labels.bridge }} of the Flotte cluster {{ $labels.job }} is more than five minutes behind"
          description: "It connects, but the line or the remote broker takes messages too slowly or not at all."
          runbook_url: deploy/docs/monitoring.md#flottebridgebehind

      # Each node delivers its own lanes, so one node is enough. The alerts for durable queues report a full lane.
      - alert: FlotteSinkDown
        expr: min by (namespace, job, sink) (flotte_sink_up) == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The sink {{ $labels.sink }} of the Flotte cluster {{ $labels.job }} is down"
          description: "Messages wait in its queue until that is full. `flotte ctl sinks` gives the reason."
          runbook_url: deploy/docs/monitoring.md#flottesinkdown

      # This includes a target whose outages are each too short for FlotteSinkDown.
      - alert: FlotteSinkBehind
        expr: |
          (max by (namespace, job, sink) (flotte_sink_lag_seconds) > 300 or max by (namespace, job, sink) (flotte_sink_paused) == 1)
            unless on (namespace, job, sink) ALERTS{alertname="FlotteSinkDown", alertstate="firing"}
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The sink {{ $labels.sink }} of the Flotte cluster {{ $labels.job }} is paused or more than five minutes behind"
          description: "Messages wait in its queue until that is full. `flotte ctl sinks` shows its state and its lag."
          runbook_url: deploy/docs/monitoring.md#flottesinkbehind

      - alert: FlotteSinkDeadLetters
        expr: sum by (namespace, job, sink) (flotte_sink_dead_letters) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The sink {{ $labels.sink }} of the Flotte cluster {{ $labels.job }} has dead letters"
          description: "These messages have not reached the target. `flotte ctl sinks dead {{ $labels.sink }}` gives the reasons."
          runbook_url: deploy/docs/monitoring.md#flottesinkdeadletters

      - alert: FlottePresenceBehind
        expr: max by (namespace, job) (flotte_presence_lag_seconds) > 30
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The presence events of the Flotte cluster {{ $labels.job }} are late"
          description: "A session group with a subscriber has no majority, or is overloaded. `flotte ctl groups` shows it."
          runbook_url: deploy/docs/monitoring.md#flottepresencebehind
