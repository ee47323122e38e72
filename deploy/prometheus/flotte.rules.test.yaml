# promtool test rules flotte.rules.test.yaml
rule_files:
  - flotte.rules.yaml
evaluation_interval: 10s
tests:
  - name: a healthy cluster raises nothing
    interval: 10s
    input_series:
      - series: up{job="flotte", instance="a"}
        values: 1x120
      - series: flotte_nodes{job="flotte", instance="a", state="up"}
        values: 3x120
      - series: flotte_nodes{job="flotte", instance="a", state="down"}
        values: 0x120
      - series: flotte_lease_seconds_left{job="flotte", instance="a"}
        values: 1.3x120
      - series: flotte_copies_dropped_total{job="flotte", instance="a", reason="queue_full"}
        values: 7x120
      - series: flotte_copies_dropped_total{job="flotte", instance="a", reason="session_end"}
        values: 0+10x120
      - series: flotte_copies_dropped_total{job="flotte", instance="a", reason="share_moved"}
        values: 0+10x120
      - series: flotte_disk_full{job="flotte", instance="a"}
        values: 0x120
      - series: flotte_disk_free_bytes{job="flotte", instance="a"}
        values: 4294967296x120
      - series: flotte_journal_bytes{job="flotte", instance="a"}
        values: 1073741824x120
      - series: flotte_snapshots_bytes{job="flotte", instance="a"}
        values: 536870912x120
      - series: flotte_fsync_seconds_bucket{job="flotte", instance="a", le="0.01"}
        values: 0+100x120
      - series: flotte_fsync_seconds_bucket{job="flotte", instance="a", le="0.5"}
        values: 0+100x120
      - series: flotte_fsync_seconds_bucket{job="flotte", instance="a", le="+Inf"}
        values: 0+100x120
    alert_rule_test:
      - {eval_time: 15m, alertname: FlotteNodeUnreachable, exp_alerts: []}
      - {eval_time: 15m, alertname: FlotteNodeDown, exp_alerts: []}
      - {eval_time: 15m, alertname: FlotteNoQuorum, exp_alerts: []}
      - {eval_time: 15m, alertname: FlotteLeaseLost, exp_alerts: []}
      - {eval_time: 15m, alertname: FlotteFsyncSlow, exp_alerts: []}
      - {eval_time: 15m, alertname: FlotteCopiesDropped, exp_alerts: []}
      - {eval_time: 15m, alertname: FlotteDiskFull, exp_alerts: []}
      - {eval_time: 15m, alertname: FlotteDiskFilling, exp_alerts: []}
      - {eval_time: 15m, alertname: FlotteJournalLong, exp_alerts: []}
      - {eval_time: 15m, alertname: FlotteOpenFilesShort, exp_alerts: []}

  - name: a lasting risk counts, but not in a small cluster, or at a node that is cut off
    interval: 1m
    input_series:
      - series: flotte_zones{job="flotte", instance="a"}
        values: 3x30
      - series: flotte_survives_zone{job="flotte", instance="a"}
        values: 0x30
      - series: flotte_survives_nodes{job="flotte", instance="a"}
        values: 0x30
      - series: flotte_nodes{job="flotte", instance="a", state="up"}
        values: 2x30
      - series: flotte_nodes{job="flotte", instance="a", state="down"}
        values: 1x30
      - series: flotte_zones{job="small", instance="a"}
        values: 2x30
      - series: flotte_survives_zone{job="small", instance="a"}
        values: 0x30
      - series: flotte_survives_nodes{job="small", instance="a"}
        values: 0x30
      - series: flotte_nodes{job="small", instance="a", state="up"}
        values: 2x30
      - series: flotte_zones{job="shrunk", instance="a"}
        values: 3 2x29
      - series: flotte_survives_zone{job="shrunk", instance="a"}
        values: 1 0x29
      - series: flotte_zones{job="cut", instance="a"}
        values: 3x30
      - series: flotte_survives_zone{job="cut", instance="a"}
        values: 0x30
      - series: flotte_survives_nodes{job="cut", instance="a"}
        values: 0x30
      - series: flotte_nodes{job="cut", instance="a", state="up"}
        values: 3x30
      - series: flotte_zones{job="cut", instance="b"}
        values: 3x30
      - series: flotte_survives_zone{job="cut", instance="b"}
        values: 1x30
      - series: flotte_survives_nodes{job="cut", instance="b"}
        values: 1x30
      - series: flotte_nodes{job="cut", instance="b", state="up"}
        values: 3x30
    alert_rule_test:
      - {eval_time: 15m, alertname: FlotteZoneAtRisk, exp_alerts: []}
      - {eval_time: 15m, alertname: FlotteNoNodeToSpare, exp_alerts: []}
      - eval_time: 25m
        alertname: FlotteZoneAtRisk
        exp_alerts:
          - exp_labels: {severity: warning, job: flotte}
            exp_annotations:
              summary: "The Flotte cluster flotte may not survive the loss of a zone"
              description: "It has three zones or more, or had them within a day. But a group needs one zone for its majority, or a node names no zone. `flotte ctl status` names it."
              runbook_url: deploy/docs/monitoring.md#flottezoneatrisk
          - exp_labels: {severity: warning, job: shrunk}
            exp_annotations:
              summary: "The Flotte cluster shrunk may not survive the loss of a zone"
              description: "It has three zones or more, or had them within a day. But a group needs one zone for its majority, or a node names no zone. `flotte ctl status` names it."
              runbook_url: deploy/docs/monitoring.md#flottezoneatrisk
      - eval_time: 25m
        alertname: FlotteNoNodeToSpare
        exp_alerts:
          - exp_labels: {severity: warning, job: flotte}
            exp_annotations:
              summary: "The Flotte cluster flotte may not survive the loss of one more node"
              description: "A group has only a bare majority of its replicas. `flotte ctl status` names the nodes that must not stop."
              runbook_url: deploy/docs/monitoring.md#flottenonodetospare

  - name: a dead node is named by its scrape and counted by the others, once
    interval: 10s
    input_series:
      - series: up{job="flotte", instance="a"}
        values: 1x60
      - series: up{job="flotte", instance="b"}
        values: 0x60
      - series: flotte_nodes{job="flotte", instance="a", state="down"}
        values: 1x60
      - series: flotte_nodes{job="flotte", instance="c", state="down"}
        values: 1x60
    alert_rule_test:
      - eval_time: 30s
        alertname: FlotteNodeUnreachable
        exp_alerts: []
      - eval_time: 2m
        alertname: FlotteNodeUnreachable
        exp_alerts:
          - exp_labels: {severity: warning, job: flotte, instance: b}
            exp_annotations:
              summary: "Flotte node b cannot be scraped"
              description: "No metrics from b of flotte for a minute. The cluster tolerates the loss of a minority of its nodes. Restore this node before a second one fails."
              runbook_url: deploy/docs/monitoring.md#flottenodeunreachable
      - eval_time: 2m
        alertname: FlotteNodeDown
        exp_alerts:
          - exp_labels: {severity: warning, job: flotte}
            exp_annotations:
              summary: "1 node(s) of the Flotte cluster flotte are down"
              description: "Their clients have to reconnect to other nodes; until then, their durable sessions are offline. `flotte ctl nodes` shows which nodes are down."
              runbook_url: deploy/docs/monitoring.md#flottenodedown

  - name: a dead node is named under any job name, for as long as it is dead, and nobody else's targets are
    interval: 10s
    input_series:
      - series: up{job="kubernetes-pods", instance="a"}
        values: 1x30 0x470
      - series: flotte_build_info{job="kubernetes-pods", instance="a", version="0.1.0"}
        values: 1x30 stale
      - series: up{job="kubernetes-pods", instance="b"}
        values: 1x500
      - series: flotte_build_info{job="kubernetes-pods", instance="b", version="0.1.0"}
        values: 1x500
      - series: up{job="kubernetes-pods", instance="web"}
        values: 0x500
      - series: up{job="kubernetes-pods", instance="shop"}
        values: 1x500
    alert_rule_test:
      - {eval_time: 5m, alertname: FlotteNodeUnreachable, exp_alerts: []}
      - eval_time: 7m
        alertname: FlotteNodeUnreachable
        exp_alerts: &dead
          - exp_labels: {severity: warning, job: kubernetes-pods, instance: a}
            exp_annotations:
              summary: "Flotte node a cannot be scraped"
              description: "No metrics from a of kubernetes-pods for a minute. The cluster tolerates the loss of a minority of its nodes. Restore this node before a second one fails."
              runbook_url: deploy/docs/monitoring.md#flottenodeunreachable
      - {eval_time: 80m, alertname: FlotteNodeUnreachable, exp_alerts: *dead}

  - name: a node that never answered is named where all others of its job are nodes
    interval: 10s
    input_series:
      - series: up{job="mqtt", instance="a"}
        values: 1x60
      - series: flotte_build_info{job="mqtt", instance="a", version="0.1.0"}
        values: 1x60
      - series: up{job="mqtt", instance="b"}
        values: 0x60
    alert_rule_test:
      - eval_time: 2m
        alertname: FlotteNodeUnreachable
        exp_alerts:
          - exp_labels: {severity: warning, job: mqtt, instance: b}
            exp_annotations:
              summary: "Flotte node b cannot be scraped"
              description: "No metrics from b of mqtt for a minute. The cluster tolerates the loss of a minority of its nodes. Restore this node before a second one fails."
              runbook_url: deploy/docs/monitoring.md#flottenodeunreachable

  - name: no lease anywhere is no quorum, and not a lost lease of each
    interval: 10s
    input_series:
      - series: flotte_lease_seconds_left{job="flotte", instance="a"}
        values: 1 0x30
      - series: flotte_lease_seconds_left{job="flotte", instance="b"}
        values: 1 0x30
    alert_rule_test:
      - eval_time: 2m
        alertname: FlotteNoQuorum
        exp_alerts:
          - exp_labels: {severity: critical, job: flotte}
            exp_annotations:
              summary: "The Flotte cluster flotte has no quorum"
              description: "No node holds a serve lease, so none serves clients. A majority of the voters must be running and reach each other; /readyz of each node gives the reason."
              runbook_url: deploy/docs/monitoring.md#flottenoquorum
      - eval_time: 2m
        alertname: FlotteLeaseLost
        exp_alerts: []

  - name: a healthy cluster does not hide another one with the same job and instance names
    interval: 10s
    input_series:
      - series: flotte_lease_seconds_left{namespace="red", job="mqtt", instance="a"}
        values: 0x30
      - series: flotte_lease_seconds_left{namespace="blue", job="mqtt", instance="a"}
        values: 1x30
    alert_rule_test:
      - {eval_time: 2m, alertname: FlotteLeaseLost, exp_alerts: []}
      - eval_time: 2m
        alertname: FlotteNoQuorum
        exp_alerts:
          - exp_labels: {severity: critical, namespace: red, job: mqtt}
            exp_annotations:
              summary: "The Flotte cluster mqtt has no quorum"
              description: "No node holds a serve lease, so none serves clients. A majority of the voters must be running and reach each other; /readyz of each node gives the reason."
              runbook_url: deploy/docs/monitoring.md#flottenoquorum

  - name: one node without a lease is named
    interval: 10s
    input_series:
      - series: flotte_lease_seconds_left{job="flotte", instance="a"}
        values: 1 0x30
      - series: flotte_lease_seconds_left{job="flotte", instance="b"}
        values: 1.2x30
    alert_rule_test:
      - eval_time: 2m
        alertname: FlotteNoQuorum
        exp_alerts: []
      - eval_time: 2m
        alertname: FlotteLeaseLost
        exp_alerts:
          - exp_labels: {severity: warning, job: flotte, instance: a}
            exp_annotations:
              summary: "Flotte node a has lost its serve lease"
              description: "The node does not serve its clients and disconnects them after cluster.minority_grace_ms. Check its links to the other nodes, its disk, and whether its machine stalls; /readyz gives the reason."
              runbook_url: deploy/docs/monitoring.md#flotteleaselost

  - name: a slow disk is named
    interval: 10s
    input_series:
      - series: flotte_fsync_seconds_bucket{job="flotte", instance="a", le="0.1"}
        values: 0x120
      - series: flotte_fsync_seconds_bucket{job="flotte", instance="a", le="0.5"}
        values: 0+100x120
      - series: flotte_fsync_seconds_bucket{job="flotte", instance="a", le="+Inf"}
        values: 0+100x120
    alert_rule_test:
      - eval_time: 15m
        alertname: FlotteFsyncSlow
        exp_alerts:
          - exp_labels: {severity: warning, job: flotte, instance: a}
            exp_annotations:
              summary: "The disk of Flotte node a is slow to sync"
              description: "1 in 100 syncs of the journal takes longer than 496ms. Clients that connect, subscribe or set retained messages wait for it; past cluster.node_down_after_ms the node may be declared down."
              runbook_url: deploy/docs/monitoring.md#flottefsyncslow

  - name: dropped copies are summed over nodes and told by reason
    interval: 10s
    input_series:
      - series: flotte_copies_dropped_total{job="flotte", instance="a", reason="queue_full"}
        values: 0+10x120
      - series: flotte_copies_dropped_total{job="flotte", instance="b", reason="queue_full"}
        values: 0+10x120
    alert_rule_test:
      - eval_time: 15m
        alertname: FlotteCopiesDropped
        exp_alerts:
          - exp_labels: {severity: warning, job: flotte, reason: queue_full}
            exp_annotations:
              summary: "The Flotte cluster flotte drops messages: queue_full"
              description: "2 copies a second for five minutes. A subscriber is slower than its publishers, or a limit ([session], [limits]) is too low for this load."
              runbook_url: deploy/docs/monitoring.md#flottecopiesdropped

  - name: one drop of a durable queue is told at once, but no move, no live queue and no change of leader
    interval: 10s
    input_series:
      - series: flotte_copies_dropped_total{job="flotte", instance="a", group="1", reason="queue_full"}
        values: 500x11 stale
      - series: flotte_copies_dropped_total{job="flotte", instance="b", group="1", reason="queue_full"}
        values: _x12 500x17 501x30
      - series: flotte_copies_dropped_total{job="flotte", instance="a", group="2", reason="share_moved"}
        values: 0+10x60
      - series: flotte_copies_dropped_total{job="flotte", instance="a", reason="queue_full"}
        values: 0+10x60
    alert_rule_test:
      - {eval_time: 3m, alertname: FlotteDurableQueueOverflows, exp_alerts: []}
      - eval_time: 5m
        alertname: FlotteDurableQueueOverflows
        exp_alerts:
          - exp_labels: {severity: critical, job: flotte}
            exp_annotations:
              summary: "Durable queues of the Flotte cluster flotte overflow"
              description: "Full queues of durable sessions, shared subscriptions or sinks have dropped or refused messages in the last two minutes. `flotte ctl status` names the queues and the limit."
              runbook_url: deploy/docs/monitoring.md#flottedurablequeueoverflows
      - {eval_time: 8m, alertname: FlotteDurableQueueOverflows, exp_alerts: []}

  - name: a backlog is announced half an hour before it is full
    interval: 1m
    input_series:
      - series: flotte_backlog_seconds_left{job="flotte", instance="a"}
        values: 86400x3
      - series: flotte_backlog_seconds_left{job="flotte", instance="b"}
        values: 86400 1830 1770 0
    alert_rule_test:
      - {eval_time: 1m, alertname: FlotteBacklogFillsUp, exp_alerts: []}
      - eval_time: 2m
        alertname: FlotteBacklogFillsUp
        exp_alerts:
          - exp_labels: {severity: warning, job: flotte}
            exp_annotations:
              summary: "A backlog of the Flotte cluster flotte will soon be full"
              description: "At the present growth, a queue or all backlogs of a node reach their limit in 29m 30s. `flotte ctl status` names the queue and the limit."
              runbook_url: deploy/docs/monitoring.md#flottebacklogfillsup
      - {eval_time: 3m, alertname: FlotteBacklogFillsUp, exp_alerts: []}

  - name: a session with messages is announced before it expires, and reported afterwards
    interval: 1m
    input_series:
      - series: flotte_backlog_expiry_seconds_left{job="flotte", instance="a"}
        values: 86400 90 30 86400x9
      - series: flotte_backlog_expired_total{job="flotte", instance="a"}
        values: 0 0 0 70x9
    alert_rule_test:
      - {eval_time: 0m, alertname: FlotteBacklogExpires, exp_alerts: []}
      - eval_time: 1m
        alertname: FlotteBacklogExpires
        exp_alerts:
          - exp_labels: {severity: warning, job: flotte}
            exp_annotations:
              summary: "A session of the Flotte cluster flotte will soon expire with queued messages"
              description: "Its client is offline, and the session ends in 1m 30s. `flotte ctl status` names it."
              runbook_url: deploy/docs/monitoring.md#flottebacklogexpires
      - {eval_time: 2m, alertname: FlotteBacklogExpired, exp_alerts: []}
      - {eval_time: 3m, alertname: FlotteBacklogExpires, exp_alerts: []}
      - eval_time: 3m
        alertname: FlotteBacklogExpired
        exp_alerts:
          - exp_labels: {severity: warning, job: flotte}
            exp_annotations:
              summary: "Sessions of the Flotte cluster flotte have expired with queued messages"
              description: "The messages are lost. The log names the clients."
              runbook_url: deploy/docs/monitoring.md#flottebacklogexpired
      - {eval_time: 10m, alertname: FlotteBacklogExpired, exp_alerts: []}

  - name: a queue that another user has deleted is named for five minutes
    interval: 1m
    input_series:
      - series: flotte_backlog_taken_total{job="flotte", instance="a"}
        values: 0 0 0 7x9
    alert_rule_test:
      - {eval_time: 2m, alertname: FlotteSessionTaken, exp_alerts: []}
      - eval_time: 3m
        alertname: FlotteSessionTaken
        exp_alerts:
          - exp_labels: {severity: warning, job: flotte}
            exp_annotations:
              summary: "Users of the Flotte cluster flotte have taken the client ids of others"
              description: "The queued messages of those clients are lost. The log names the clients and the users."
              runbook_url: deploy/docs/monitoring.md#flottesessiontaken
      - {eval_time: 10m, alertname: FlotteSessionTaken, exp_alerts: []}

  - name: a disk is named while it fills up, and once it is full
    interval: 10s
    input_series:
      - series: flotte_disk_full{job="flotte", instance="a"}
        values: 0x60 1x60
      - series: flotte_disk_free_bytes{job="flotte", instance="a"}
        values: 536870912x60 1048576x60
      - series: flotte_snapshots_bytes{job="flotte", instance="a"}
        values: 1048576x120
    alert_rule_test:
      - eval_time: 9m
        alertname: FlotteDiskFilling
        exp_alerts:
          - exp_labels: {severity: warning, job: flotte, instance: a}
            exp_annotations:
              summary: "The disk of Flotte node a is filling up"
              description: "512MiB are free on the volume of its data directory. Below 64 MiB plus the size of its largest snapshot, the node refuses retained messages and new clients."
              runbook_url: deploy/docs/monitoring.md#flottediskfilling
      - eval_time: 9m
        alertname: FlotteDiskFull
        exp_alerts: []
      - eval_time: 15m
        alertname: FlotteDiskFilling
        exp_alerts: []
      - eval_time: 15m
        alertname: FlotteDiskFull
        exp_alerts:
          - exp_labels: {severity: critical, job: flotte, instance: a}
            exp_annotations:
              summary: "The disk of Flotte node a is full"
              description: "The node refuses retained messages and new clients. It recovers automatically when space is free. Enlarge the volume, or remove the files of other programs."
              runbook_url: deploy/docs/monitoring.md#flottediskfull

  - name: a process without open files for more clients is named
    interval: 10s
    input_series:
      - series: flotte_open_files_short{job="flotte", instance="a"}
        values: 0x12 1x120
    alert_rule_test:
      - eval_time: 2m
        alertname: FlotteOpenFilesShort
        exp_alerts: []
      - eval_time: 5m
        alertname: FlotteOpenFilesShort
        exp_alerts:
          - exp_labels: {severity: warning, job: flotte, instance: a}
            exp_annotations:
              summary: "Flotte node a is running out of file descriptors"
              description: "It refuses new clients, or soon will. Raise the limit of open files of its process (LimitNOFILE, ulimit -n), or spread its clients over more nodes."
              runbook_url: deploy/docs/monitoring.md#flotteopenfilesshort

  - name: a journal that does not get shorter is named
    interval: 10s
    input_series:
      - series: flotte_journal_bytes{job="flotte", instance="a"}
        values: 1073741824x120
      - series: flotte_snapshots_bytes{job="flotte", instance="a"}
        values: 1048576x120
    alert_rule_test:
      - eval_time: 15m
        alertname: FlotteJournalLong
        exp_alerts:
          - exp_labels: {severity: warning, job: flotte, instance: a}
            exp_annotations:
              summary: "The journal of Flotte node a does not get shorter"
              description: "It has 1GiB. A group without a quorum, or a disk without space for a snapshot, prevents truncation; `flotte ctl status` reports both."
              runbook_url: deploy/docs/monitoring.md#flottejournallong

  - name: a node certificate is named in time and a failed reload once it lasts
    interval: 10s
    input_series:
      - series: flotte_tls_node_certificate_expiry_timestamp_seconds{job="flotte", instance="a"}
        values: 605400x120
      - series: flotte_reload_failed{job="flotte", instance="a", part="users"}
        values: 1x120
    alert_rule_test:
      - eval_time: 9m
        alertname: FlotteNodeCertificateExpires
        exp_alerts: []
      - eval_time: 11m
        alertname: FlotteNodeCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, job: flotte, instance: a}
            exp_annotations:
              summary: "The cluster certificate of Flotte node a expires"
              description: "Once it has expired, the node can neither reconnect to other nodes nor start. Replace the files of cluster.tls."
              runbook_url: deploy/docs/monitoring.md#flottenodecertificateexpires
      - eval_time: 9m
        alertname: FlotteReloadFailed
        exp_alerts: []
      - eval_time: 11m
        alertname: FlotteReloadFailed
        exp_alerts:
          - exp_labels: {severity: warning, job: flotte, instance: a, part: users}
            exp_annotations:
              summary: "Flotte node a runs on outdated files: users"
              description: "The changed files cannot be used, and the next start may fail. `flotte ctl status` names the file and the reason."
              runbook_url: deploy/docs/monitoring.md#flottereloadfailed

  - name: a certificate is named in time and a revocation list once it has expired
    interval: 10s
    input_series:
      # The clock of these tests begins in 1970.
      - series: flotte_tls_certificate_expiry_timestamp_seconds{job="flotte", instance="a", listener="mqtts"}
        values: 605400x120
      - series: flotte_tls_crl_expiry_timestamp_seconds{job="flotte", instance="a", listener="mqtts"}
        values: 600x120
    alert_rule_test:
      - eval_time: 9m
        alertname: FlotteCertificateExpires
        exp_alerts: []
      - eval_time: 11m
        alertname: FlotteCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, job: flotte, instance: a, listener: mqtts}
            exp_annotations:
              summary: "The certificate of listener mqtts of Flotte node a expires"
              description: "Once it has expired, clients do not connect any more. Replace the listener's tls.cert file and its key."
              runbook_url: deploy/docs/monitoring.md#flottecertificateexpires
      - eval_time: 9m
        alertname: FlotteRevocationListExpired
        exp_alerts: []
      - eval_time: 11m
        alertname: FlotteRevocationListExpired
        exp_alerts:
          - exp_labels: {severity: warning, job: flotte, instance: a, listener: mqtts}
            exp_annotations:
              summary: "A revocation list of listener mqtts of Flotte node a has expired"
              description: "Certificates revoked since then are accepted. With tls.crl_expired = refuse, all clients of that authority are refused. Replace the listener's tls.crl file."
              runbook_url: deploy/docs/monitoring.md#flotterevocationlistexpired

  - name: queues that stay nearly full are named, whoever leads their group
    interval: 1m
    input_series:
      - series: flotte_queues_nearly_full{job="flotte", instance="a"}
        values: 2x2 0x7
      - series: flotte_queues_nearly_full{job="flotte", instance="b"}
        values: 0x2 2x7
    alert_rule_test:
      - eval_time: 4m
        alertname: FlotteQueuesNearlyFull
        exp_alerts: []
      - eval_time: 6m
        alertname: FlotteQueuesNearlyFull
        exp_alerts:
          - exp_labels: {severity: warning, job: flotte}
            exp_annotations:
              summary: "Queues of the Flotte cluster flotte are nearly full"
              description: "Queues above 80 % of their limits ([session]): 2. A full queue drops or refuses messages. `flotte ctl sessions` and `flotte ctl clients` show their owners."
              runbook_url: deploy/docs/monitoring.md#flottequeuesnearlyfull

  - name: work that does not spread is named once, unless it spreads by itself in time
    interval: 1m
    input_series:
      - series: flotte_unspread{job="flotte", instance="a"}
        values: 1x10 0x4 1x40
      - series: flotte_unspread{job="flotte", instance="b"}
        values: 1x10 0x4 1x40
    alert_rule_test:
      - {eval_time: 35m, alertname: FlotteWorkDoesNotSpread, exp_alerts: []}
      - eval_time: 50m
        alertname: FlotteWorkDoesNotSpread
        exp_alerts:
          - exp_labels: {severity: warning, job: flotte}
            exp_annotations:
              summary: "Some work of the Flotte cluster flotte does not spread over its nodes"
              description: "More nodes do not make this work lighter. `flotte ctl status` names it, and the command that spreads it."
              runbook_url: deploy/docs/monitoring.md#flotteworkdoesnotspread

  - name: a cluster that vanishes is named, although its job goes on in another namespace
    interval: 1m
    input_series:
      - series: flotte_build_info{namespace="red", job="mqtt", instance="a"}
        values: 1x5 stale
      - series: flotte_build_info{namespace="blue", job="mqtt", instance="a"}
        values: 1x5 stale
      - series: flotte_build_info{namespace="blue", job="mqtt", instance="b"}
        values: 1x10
    alert_rule_test:
      - {eval_time: 6m, alertname: FlotteClusterUnreachable, exp_alerts: []}
      - eval_time: 8m
        alertname: FlotteClusterUnreachable
        exp_alerts:
          - exp_labels: {severity: critical, namespace: red, job: mqtt}
            exp_annotations:
              summary: "No node of the Flotte cluster mqtt can be scraped"
              description: "All nodes have stopped, or Prometheus no longer finds or reaches them. This alert ends an hour after the last scrape."
              runbook_url: deploy/docs/monitoring.md#flotteclusterunreachable

  - name: a group without a leader is named, but not while its leader may be a node without metrics
    interval: 1m
    input_series:
      - series: flotte_raft_role{job="mqtt", instance="a", group="0"}
        values: 3x10
      - series: flotte_raft_role{job="mqtt", instance="a", group="1"}
        values: 1x10
      - series: flotte_raft_role{job="mqtt", instance="b", group="1"}
        values: _x5 2x5
      - series: flotte_nodes{job="mqtt", instance="a", state="up"}
        values: 2x10
      - series: flotte_lease_seconds_left{job="mqtt", instance="a"}
        values: 1x10
      - series: flotte_lease_seconds_left{job="mqtt", instance="b"}
        values: _x5 1x5
    alert_rule_test:
      - {eval_time: 4m, alertname: FlotteGroupLeaderless, exp_alerts: []}
      - eval_time: 7m
        alertname: FlotteGroupLeaderless
        exp_alerts:
          - exp_labels: {severity: critical, job: mqtt}
            exp_annotations:
              summary: "1 group(s) of the Flotte cluster mqtt have no leader"
              description: "Clients of these groups cannot connect, and messages for their durable sessions wait. `flotte ctl status` names the missing replicas."
              runbook_url: deploy/docs/monitoring.md#flottegroupleaderless

  - name: one node is enough to report groups without a quorum
    interval: 1m
    input_series:
      - series: flotte_groups_without_quorum{job="mqtt", instance="a"}
        values: 0x4 2x5
    alert_rule_test:
      - {eval_time: 4m, alertname: FlotteGroupLeaderless, exp_alerts: []}
      - eval_time: 7m
        alertname: FlotteGroupLeaderless
        exp_alerts:
          - exp_labels: {severity: critical, job: mqtt}
            exp_annotations:
              summary: "2 group(s) of the Flotte cluster mqtt have no leader"
              description: "Clients of these groups cannot connect, and messages for their durable sessions wait. `flotte ctl status` names the missing replicas."
              runbook_url: deploy/docs/monitoring.md#flottegroupleaderless

  - name: a lease that is lost once is no alert, three times is
    interval: 1m
    input_series:
      - series: flotte_leases_lost_total{job="mqtt", instance="a"}
        values: 0x5 1x14 2 3 4
    alert_rule_test:
      - {eval_time: 20m, alertname: FlotteLeaseUnstable, exp_alerts: []}
      - eval_time: 23m
        alertname: FlotteLeaseUnstable
        exp_alerts:
          - exp_labels: {severity: warning, job: mqtt, instance: a}
            exp_annotations:
              summary: "Flotte node a loses its serve lease again and again"
              description: "It has lost the lease at least three times in 15 minutes, and its clients waited each time. Check its CPU limit, its disk and its network."
              runbook_url: deploy/docs/monitoring.md#flotteleaseunstable

  - name: a node that keeps restarting is named, and other programs are not
    interval: 1m
    input_series:
      - series: process_cpu_seconds_total{job="mqtt", instance="a"}
        values: 9 1 9 1 9 1 9
      - series: flotte_build_info{job="mqtt", instance="a"}
        values: 1x6
      - series: process_cpu_seconds_total{job="mqtt", instance="web"}
        values: 9 1 9 1 9 1 9
    alert_rule_test:
      - {eval_time: 4m, alertname: FlotteNodeRestarting, exp_alerts: []}
      - eval_time: 6m
        alertname: FlotteNodeRestarting
        exp_alerts:
          - exp_labels: {severity: warning, job: mqtt, instance: a}
            exp_annotations:
              summary: "Flotte node a restarts again and again"
              description: "It has restarted 3 times in 30 minutes. Its exit code and the end of its log give the reason."
              runbook_url: deploy/docs/monitoring.md#flottenoderestarting

  - name: a node that stays above its memory mark is named
    interval: 1m
    input_series:
      - series: flotte_memory_above_high_water{job="mqtt", instance="a"}
        values: 0 1 0 1x5
    alert_rule_test:
      - {eval_time: 3m, alertname: FlotteMemoryShort, exp_alerts: []}
      - eval_time: 5m
        alertname: FlotteMemoryShort
        exp_alerts:
          - exp_labels: {severity: warning, job: mqtt, instance: a}
            exp_annotations:
              summary: "Flotte node a is short of memory"
              description: "It is above limits.memory_high_water. It refuses new clients and subscriptions, and slows publishers down."
              runbook_url: deploy/docs/monitoring.md#flottememoryshort

  - name: clients that a limit refuses are named, and wrong passwords are not
    interval: 1m
    input_series:
      - series: flotte_connects_total{job="mqtt", instance="a", result="too_many"}
        values: 0+6x15
      - series: flotte_connects_total{job="mqtt", instance="a", result="refused"}
        values: 0+6x15
    alert_rule_test:
      - {eval_time: 9m, alertname: FlotteClientsRefused, exp_alerts: []}
      - eval_time: 12m
        alertname: FlotteClientsRefused
        exp_alerts:
          - exp_labels: {severity: warning, job: mqtt, result: too_many}
            exp_annotations:
              summary: "The Flotte cluster mqtt refuses clients: too_many"
              description: "A limit has kept clients out for ten minutes. The log names them."
              runbook_url: deploy/docs/monitoring.md#flotteclientsrefused

  - name: a link that keeps dropping is named
    interval: 1m
    input_series:
      - series: flotte_link_dropped_total{job="mqtt", instance="a"}
        values: 0+120x15
      - series: flotte_link_dropped_total{job="mqtt", instance="b"}
        values: 7x15
    alert_rule_test:
      - {eval_time: 4m, alertname: FlotteLinkDrops, exp_alerts: []}
      - eval_time: 10m
        alertname: FlotteLinkDrops
        exp_alerts:
          - exp_labels: {severity: warning, job: mqtt, instance: a}
            exp_annotations:
              summary: "Flotte node a drops messages for other nodes"
              description: "A full link drops 2 QoS 0 messages a second. Another node or the network is too slow."
              runbook_url: deploy/docs/monitoring.md#flottelinkdrops

  # The Prometheus operator sets the label `service`.
  - name: a login service is named while its requests fail, and not when nobody asks it any more
    interval: 1m
    input_series:
      - series: flotte_auth_service_up{job="mqtt", instance="a", service="flotte-headless", auth_service="login"}
        values: 0x20
      - series: flotte_auth_service_up{job="mqtt", instance="b", service="flotte-headless", auth_service="login"}
        values: 1x20
      - series: flotte_auth_requests_total{job="mqtt", instance="a", service="flotte-headless", auth_service="login", result="timeout"}
        values: 0+6x9 60x10
      - series: flotte_auth_service_up{job="mqtt", instance="a", service="flotte-headless", auth_service="jwks"}
        values: 0x20
      - series: flotte_auth_requests_total{job="mqtt", instance="a", service="flotte-headless", auth_service="jwks", result="failed"}
        values: 0+6x20
    alert_rule_test:
      - {eval_time: 15m, alertname: FlotteLoginServiceFails, exp_alerts: []}
      - eval_time: 8m
        alertname: FlotteLoginServiceFails
        exp_alerts:
          - exp_labels: {severity: critical, job: mqtt, service: flotte-headless, auth_service: login}
            exp_annotations:
              summary: "The login service of the Flotte cluster mqtt fails"
              description: "New clients that need it are refused, unless auth.http.when_away lets them in. `flotte ctl status` gives the reason."
              runbook_url: deploy/docs/monitoring.md#flotteloginservicefails

  - name: an address of keys is named once it has failed for a while
    interval: 1m
    input_series:
      - series: flotte_auth_service_up{job="mqtt", instance="a", service="flotte-headless", auth_service="jwks"}
        values: 1 0x20
      - series: flotte_auth_service_up{job="mqtt", instance="a", service="flotte-headless", auth_service="login"}
        values: 0x20
    alert_rule_test:
      - {eval_time: 10m, alertname: FlotteKeySetUnreachable, exp_alerts: []}
      - eval_time: 17m
        alertname: FlotteKeySetUnreachable
        exp_alerts:
          - exp_labels: {severity: warning, job: mqtt, instance: a, service: flotte-headless, auth_service: jwks}
            exp_annotations:
              summary: "Flotte node a cannot fetch the keys for tokens"
              description: "It keeps the keys that it has. Tokens of new keys are refused, and so are all tokens after a restart. `flotte ctl status` gives the reason."
              runbook_url: deploy/docs/monitoring.md#flottekeysetunreachable

  - name: connections without a trusted PROXY header are named if they go on
    interval: 1m
    input_series:
      - series: flotte_connects_total{job="mqtt", instance="a", result="proxy"}
        values: 0 1x9 2+6x15
      - series: flotte_connects_total{job="mqtt", instance="a", result="accepted"}
        values: 0+6x25
    alert_rule_test:
      - {eval_time: 12m, alertname: FlotteProxyRefused, exp_alerts: []}
      - eval_time: 23m
        alertname: FlotteProxyRefused
        exp_alerts:
          - exp_labels: {severity: warning, job: mqtt}
            exp_annotations:
              summary: "The Flotte cluster mqtt refuses connections at a listener with the PROXY protocol"
              description: "They come from outside the listener's proxies, or have no valid header. The log names the addresses."
              runbook_url: deploy/docs/monitoring.md#flotteproxyrefused

  - name: refused admin requests are summed over nodes, and a few are no alert
    interval: 1m
    input_series:
      - series: flotte_admin_requests_refused_total{job="mqtt", instance="a", reason="bad_token"}
        values: 0x15 2x4 7x4
      - series: flotte_admin_requests_refused_total{job="mqtt", instance="b", reason="bad_token"}
        values: 0x20 7x4
    alert_rule_test:
      - {eval_time: 19m, alertname: FlotteAdminRequestsRefused, exp_alerts: []}
      - eval_time: 23m
        alertname: FlotteAdminRequestsRefused
        exp_alerts:
          - exp_labels: {severity: warning, job: mqtt, reason: bad_token}
            exp_annotations:
              summary: "The Flotte cluster mqtt refuses admin requests: bad_token"
              description: "At least ten were refused in 15 minutes. A program has lost its access, or somebody is guessing. The audit log names the caller."
              runbook_url: deploy/docs/monitoring.md#flotteadminrequestsrefused

  - name: a bridge is down only if no node has it up, and behind only while it is up
    interval: 1m
    input_series:
      - series: flotte_bridge_up{job="mqtt", instance="a", bridge="cloud"}
        values: 1x9 0x30
      - series: flotte_bridge_up{job="mqtt", instance="b", bridge="cloud"}
        values: 0x21 1x18
      - series: flotte_bridge_lag_seconds{job="mqtt", instance="a", bridge="cloud"}
        values: 0x9 400x30
    alert_rule_test:
      - {eval_time: 9m, alertname: FlotteBridgeDown, exp_alerts: []}
      - eval_time: 16m
        alertname: FlotteBridgeDown
        exp_alerts:
          - exp_labels: {severity: warning, job: mqtt, bridge: cloud}
            exp_annotations:
              summary: "The bridge cloud of the Flotte cluster mqtt is down"
              description: "Messages wait in its queue until that is full. `flotte ctl bridges` gives the reason."
              runbook_url: deploy/docs/monitoring.md#flottebridgedown
      - {eval_time: 21m, alertname: FlotteBridgeBehind, exp_alerts: []}
      - eval_time: 35m
        alertname: FlotteBridgeBehind
        exp_alerts:
          - exp_labels: {severity: warning, job: mqtt, bridge: cloud}
            exp_annotations:
              summary: "The bridge cloud of the Flotte cluster mqtt is more than five minutes behind"
              description: "It connects, but the line or the remote broker takes messages too slowly or not at all."
              runbook_url: deploy/docs/monitoring.md#flottebridgebehind

  - name: a sink is down if one node cannot deliver, and behind if its outages are short
    interval: 1m
    input_series:
      - series: flotte_sink_up{job="mqtt", instance="a", sink="db"}
        values: 1x40
      - series: flotte_sink_up{job="mqtt", instance="b", sink="db"}
        values: 0x19 1 0x2 1 0x2 1 0x2 1x8
      - series: flotte_sink_lag_seconds{job="mqtt", instance="a", sink="db", lane="0"}
        values: 0x40
      - series: flotte_sink_lag_seconds{job="mqtt", instance="b", sink="db", lane="1"}
        values: 0+60x35 0x4
    alert_rule_test:
      - {eval_time: 4m, alertname: FlotteSinkDown, exp_alerts: []}
      - eval_time: 6m
        alertname: FlotteSinkDown
        exp_alerts:
          - exp_labels: {severity: warning, job: mqtt, sink: db}
            exp_annotations:
              summary: "The sink db of the Flotte cluster mqtt is down"
              description: "Messages wait in its queue until that is full. `flotte ctl sinks` gives the reason."
              runbook_url: deploy/docs/monitoring.md#flottesinkdown
      - {eval_time: 19m, alertname: FlotteSinkBehind, exp_alerts: []}
      - {eval_time: 31m, alertname: FlotteSinkDown, exp_alerts: []}
      - eval_time: 31m
        alertname: FlotteSinkBehind
        exp_alerts:
          - exp_labels: {severity: warning, job: mqtt, sink: db}
            exp_annotations:
              summary: "The sink db of the Flotte cluster mqtt is paused or more than five minutes behind"
              description: "Messages wait in its queue until that is full. `flotte ctl sinks` shows its state and its lag."
              runbook_url: deploy/docs/monitoring.md#flottesinkbehind
      - {eval_time: 37m, alertname: FlotteSinkBehind, exp_alerts: []}

  - name: a forgotten pause counts as behind, even without lag
    interval: 1m
    input_series:
      - series: flotte_sink_paused{job="mqtt", instance="a", sink="db"}
        values: 1x14 0x5
      - series: flotte_sink_lag_seconds{job="mqtt", instance="a", sink="db", lane="0"}
        values: 0x20
    alert_rule_test:
      - {eval_time: 9m, alertname: FlotteSinkBehind, exp_alerts: []}
      - eval_time: 11m
        alertname: FlotteSinkBehind
        exp_alerts:
          - exp_labels: {severity: warning, job: mqtt, sink: db}
            exp_annotations:
              summary: "The sink db of the Flotte cluster mqtt is paused or more than five minutes behind"
              description: "Messages wait in its queue until that is full. `flotte ctl sinks` shows its state and its lag."
              runbook_url: deploy/docs/monitoring.md#flottesinkbehind
      - {eval_time: 16m, alertname: FlotteSinkBehind, exp_alerts: []}

  - name: dead letters count until they are gone, whichever node reports them
    interval: 1m
    input_series:
      - series: flotte_sink_dead_letters{job="mqtt", instance="a", sink="db", lane="dead"}
        values: 0x4 1x4 stale
      - series: flotte_sink_dead_letters{job="mqtt", instance="b", sink="db", lane="dead"}
        values: _x10 1x4 0x4
    alert_rule_test:
      - {eval_time: 4m, alertname: FlotteSinkDeadLetters, exp_alerts: []}
      - eval_time: 10m
        alertname: FlotteSinkDeadLetters
        exp_alerts:
          - exp_labels: {severity: warning, job: mqtt, sink: db}
            exp_annotations:
              summary: "The sink db of the Flotte cluster mqtt has dead letters"
              description: "These messages have not reached the target. `flotte ctl sinks dead db` gives the reasons."
              runbook_url: deploy/docs/monitoring.md#flottesinkdeadletters
      - {eval_time: 16m, alertname: FlotteSinkDeadLetters, exp_alerts: []}

  - name: a replica differs from its leader
    interval: 1m
    input_series:
      - series: flotte_replicas_differing{job="flotte", instance="a"}
        values: 0 0 1 1 0
    alert_rule_test:
      - {eval_time: 1m, alertname: FlotteReplicasDiffer, exp_alerts: []}
      - eval_time: 2m
        alertname: FlotteReplicasDiffer
        exp_alerts:
          - exp_labels: {severity: critical, job: flotte, instance: a}
            exp_annotations:
              summary: "A replica on the Flotte node a differs from its leader"
              description: "One of the two has a wrong state. `flotte ctl doctor` tells which."
              runbook_url: deploy/docs/monitoring.md#flottereplicasdiffer
      - {eval_time: 4m, alertname: FlotteReplicasDiffer, exp_alerts: []}

  - name: a damaged file is replaced between two scrapes
    interval: 1m
    input_series:
      - series: flotte_damaged_files_total{job="flotte", instance="a"}
        values: 0 0 1x70
      - series: flotte_disk_damaged{job="flotte", instance="a"}
        values: 0x72
    alert_rule_test:
      - {eval_time: 1m, alertname: FlotteDiskDamaged, exp_alerts: []}
      - eval_time: 2m
        alertname: FlotteDiskDamaged
        exp_alerts:
          - exp_labels: {severity: warning, job: flotte, instance: a}
            exp_annotations:
              summary: "The Flotte node a has found a damaged file"
              description: "The node replaces it from memory. Do not restart it while flotte_disk_damaged is 1. Check its disk."
              runbook_url: deploy/docs/monitoring.md#flottediskdamaged
      - {eval_time: 70m, alertname: FlotteDiskDamaged, exp_alerts: []}

  - name: one node heals, and later one stays in quarantine
    interval: 1m
    input_series:
      - series: flotte_quarantined_nodes{job="flotte", instance="a"}
        values: 0 1 0 1x5
    alert_rule_test:
      - {eval_time: 4m, alertname: FlotteNodeQuarantined, exp_alerts: []}
      - eval_time: 6m
        alertname: FlotteNodeQuarantined
        exp_alerts:
          - exp_labels: {severity: critical, job: flotte}
            exp_annotations:
              summary: "A Flotte node has a bad disk, and does not heal"
              description: "Its data is damaged, outdated, cloned or forked. `flotte ctl status` names it. Stop no other node."
              runbook_url: deploy/docs/monitoring.md#flottenodequarantined

  - name: a limit is near
    interval: 1m
    input_series:
      - series: flotte_limit_used_ratio{job="flotte", instance="a", limit="session.durable_max"}
        values: 0.89 0.92x10
      - series: flotte_limit_used_ratio{job="flotte", instance="b", limit="session.durable_max"}
        values: 0x11
      - series: flotte_limit_used_ratio{job="flotte", instance="a", limit="retained.max_messages"}
        values: 0.89x11
    alert_rule_test:
      - {eval_time: 5m, alertname: FlotteLimitNear, exp_alerts: []}
      - eval_time: 7m
        alertname: FlotteLimitNear
        exp_alerts:
          - exp_labels: {severity: warning, job: flotte, limit: session.durable_max}
            exp_annotations:
              summary: "The Flotte cluster flotte is near its limit session.durable_max"
              description: "92% of it is taken. `flotte ctl doctor` names the node, and says what to do."
              runbook_url: deploy/docs/monitoring.md#flottelimitnear

  - name: presence events wait
    interval: 1m
    input_series:
      - series: flotte_presence_lag_seconds{job="flotte", instance="a"}
        values: 0 40 1 60+60x4
    alert_rule_test:
      - {eval_time: 4m, alertname: FlottePresenceBehind, exp_alerts: []}
      - eval_time: 6m
        alertname: FlottePresenceBehind
        exp_alerts:
          - exp_labels: {severity: warning, job: flotte}
            exp_annotations:
              summary: "The presence events of the Flotte cluster flotte are late"
              description: "A session group with a subscriber has no majority, or is overloaded. `flotte ctl groups` shows it."
              runbook_url: deploy/docs/monitoring.md#flottepresencebehind
