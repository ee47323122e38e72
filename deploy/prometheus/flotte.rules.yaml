# Alerts for a Flotte cluster. `job` names the cluster: give every cluster its own scrape job.
# `promtool test rules flotte.rules.test.yaml` checks them.
groups:
  - name: flotte
    rules:
      # Scraping fails: the process, its machine, or the way from Prometheus to it. The job may have any name, and targets that
      # are no nodes: a node is what has told its version within the last hour, or was unreachable then, or has a job named for it, or
      # one in which all targets that can be scraped are nodes.
      - alert: FlotteNodeUnreachable
        expr: |
          up{job=~".*flotte.*"} == 0
            or up == 0 and on (job, instance) (
              last_over_time(flotte_build_info[1h]) or last_over_time(ALERTS{alertname="FlotteNodeUnreachable"}[1h])
            )
            or up == 0 and on (job) (count by (job) (flotte_build_info) == count by (job) (up == 1))
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Flotte node {{ $labels.instance }} cannot be scraped"
          description: "No metrics from {{ $labels.instance }} of {{ $labels.job }} for a minute. The cluster bears the loss of a minority of its nodes: bring it back before a second one goes."

      # The cluster itself says so: the other nodes have declared it Down and serve on without it.
      - alert: FlotteNodeDown
        expr: max by (job) (flotte_nodes{state="down"}) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} node(s) of the Flotte cluster {{ $labels.job }} are down"
          description: "Their clients have gone to the other nodes, durable sessions at home there are offline. `flotte ctl nodes` names them."

      # Not one node has a serve lease, and the lease comes from the meta group's leader: there is no quorum.
      - alert: FlotteNoQuorum
        expr: max by (job) (flotte_lease_seconds_left) <= 0
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: "The Flotte cluster {{ $labels.job }} has no quorum"
          description: "No node holds a serve lease, so none takes anything from clients. A majority of the voters has to run and to reach each other; /readyz of each node says what it misses."

      # One node without a lease while another has one: it is cut off, stalled, or declared Down.
      - alert: FlotteLeaseLost
        expr: flotte_lease_seconds_left <= 0 and on (job) (max by (job) (flotte_lease_seconds_left) > 0)
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: "Flotte node {{ $labels.instance }} has lost its serve lease"
          description: "It takes nothing from its clients and sends them away after cluster.minority_grace_ms. Look at its links to the other nodes, at its disk and at stalls of its machine; /readyz says what it misses."

      # Every connect, first subscription to a filter and retained message waits for a sync on a quorum.
      - alert: FlotteFsyncSlow
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(flotte_fsync_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The disk of Flotte node {{ $labels.instance }} is slow to sync"
          description: "1 in 100 syncs of the journal takes longer than {{ $value | humanizeDuration }}. Clients that connect, subscribe or set retained messages wait for it; past cluster.node_down_after_ms the node may be taken for down."

      # The node says so itself: it keeps the rest for what gives room back.
      - alert: FlotteDiskFull
        expr: flotte_disk_full == 1
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: "The disk of Flotte node {{ $labels.instance }} is full"
          description: "It refuses retained messages and new clients, and goes on by itself once there is room. Make the volume larger, or remove what others have written to it."

      # Before that. A snapshot is written beside the one that it replaces.
      - alert: FlotteDiskFilling
        expr: flotte_disk_free_bytes < 512 * 1024 * 1024 + 2 * flotte_snapshots_bytes and on (job, instance) flotte_disk_full == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The disk of Flotte node {{ $labels.instance }} is filling up"
          description: "{{ $value | humanize1024 }}B are free on the volume of its data directory. Below 64 MiB and the size of its largest snapshot it refuses retained messages and new clients."

      # What is left is for the node's own files.
      - alert: FlotteOpenFilesShort
        expr: flotte_open_files_short == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Flotte node {{ $labels.instance }} has few or no open files for more clients"
          description: "It refuses new clients, or soon will. Raise the limit of open files of its process (LimitNOFILE, ulimit -n), or spread its clients over more nodes."

      # The journal is cut short by snapshots: something keeps them from being taken, or entries from being committed.
      - alert: FlotteJournalLong
        expr: flotte_journal_bytes > 256 * 1024 * 1024 + 4 * flotte_snapshots_bytes
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The journal of Flotte node {{ $labels.instance }} does not get shorter"
          description: "It has {{ $value | humanize1024 }}B. A group without a quorum, or a disk without room for a snapshot, keeps it long; `flotte ctl status` names either."

      # A copy of a message that a session should have had and did not get. What an ended session leaves is no loss, nor is what another
      # member of a shared subscription got.
      - alert: FlotteCopiesDropped
        expr: sum by (job, reason) (rate(flotte_copies_dropped_total{reason!~"session_end|share_moved"}[5m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The Flotte cluster {{ $labels.job }} drops messages: {{ $labels.reason }}"
          description: "{{ $value | humanize }} copies a second for five minutes. A subscriber is slower than what is published to it, or a limit ([session], [limits]) is too low for this load."

      # A queue counts at the node that leads its group, and leaders change.
      - alert: FlotteQueuesNearlyFull
        expr: sum by (job) (flotte_queues_nearly_full) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Queues of the Flotte cluster {{ $labels.job }} are nearly full"
          description: "Queues above 80 % of their limits ([session]): {{ $value }}. A full queue drops or refuses messages. `flotte ctl sessions` and `flotte ctl clients` show whose they are."

      # Clients refuse an expired certificate, and a reload takes a new one without dropping a connection.
      - alert: FlotteCertificateExpires
        expr: flotte_tls_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        labels:
          severity: warning
        annotations:
          summary: "The certificate of listener {{ $labels.listener }} of Flotte node {{ $labels.instance }} expires"
          description: "Once it has expired, clients do not connect any more. Put a new certificate in the place of the file tls.cert of the listener, with its key, and reload (SIGHUP or flotte ctl reload)."

      # Certificates that were taken back since the list was made are not on it.
      - alert: FlotteRevocationListExpired
        expr: flotte_tls_crl_expiry_timestamp_seconds < time()
        labels:
          severity: warning
        annotations:
          summary: "A revocation list of listener {{ $labels.listener }} of Flotte node {{ $labels.instance }} has expired"
          description: "Certificates that were taken back since then are accepted, or with tls.crl_expired = refuse all clients of that authority are refused. Put a new list in the place of the file tls.crl of the listener, and reload (SIGHUP or flotte ctl reload)."
