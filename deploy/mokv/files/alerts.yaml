# Alert rules for mökv, as Prometheus takes them (rule_files). The chart installs them as a
# PrometheusRule. Each says what it means, what to look at and what to do, and names its section of
# docs/runbook.md. A cluster is what has one `namespace` and one `job`. tests/deploy/monitoring tries each.
groups:
  - name: mokv
    rules:
      - alert: MokvNoLeader
        expr: max by (namespace, job) (mokv_raft_has_leader) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: mökv {{ $labels.job }}{{ with $labels.namespace }} in {{ . }}{{ end }} has no leader
          description: >-
            Means: nothing is written, and only stale reads are answered. A majority of the voters is
            down, cut off, or has stalled disks.
            Look at: how many servers run and reach each other on port 8401 (`mokv status`).
            Do: bring servers back until a majority runs; they elect a leader by themselves.
            Only if a majority is lost for good, run `mokv recover` on a survivor
            (docs/lost-majority.md).
          runbook: docs/runbook.md#mokvnoleader

      - alert: MokvSecondCluster
        expr: max by (namespace, job) (mokv_foreign_servers) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: mökv {{ $labels.job }}{{ with $labels.namespace }} in {{ . }}{{ end }} finds a second cluster
          description: >-
            Means: another cluster answers at the address of a seed or a member. Both serve, so clients
            may write to either.
            Look at: `mokv status`, which names its servers.
            Do: correct a wrong address. Otherwise save the data of both clusters, and stop one.
          runbook: docs/runbook.md#mokvsecondcluster

      - alert: MokvNothingScraped
        expr: absent(mokv_build_info)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: no mökv server is scraped
          description: >-
            Means: all servers are down, or Prometheus cannot reach port 4000 of any.
            Look at: the targets page of Prometheus, and whether the servers run.
            Do: start the servers, or open the metrics port to Prometheus.
          runbook: docs/runbook.md#mokvnothingscraped

      - alert: MokvMemberDown
        expr: max by (namespace, job, follower) (mokv_raft_follower_contact_age_seconds) > 30
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: mökv member {{ $labels.follower }} has not answered its leader for {{ $value | humanizeDuration }}
          description: >-
            Means: the member is down, or the leader cannot reach it. The others go on without it.
            Look at: whether its process runs, its log, and the network between it and the leader.
            Do: start it again; if its disk is lost, start it under the same name with an empty one.
          runbook: docs/runbook.md#mokvmemberdown

      - alert: MokvQuorumAtRisk
        expr: |
          max by (namespace, job) (mokv_raft_failures_tolerated) <= 0
          and max by (namespace, job) (mokv_raft_members{kind="voter"}) >= 3
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: one more failure stops mökv {{ $labels.job }}{{ with $labels.namespace }} in {{ . }}{{ end }}
          description: >-
            Means: so many voters are silent that all the others are needed for a majority.
            Look at: which members are silent, with MokvMemberDown or `mokv status`.
            Do: bring them back now. Do not restart, drain or upgrade any other member until then.
          runbook: docs/runbook.md#mokvquorumatrisk

      - alert: MokvSlowFsync
        expr: |
          histogram_quantile(0.99, sum by (namespace, job, instance, le) (
            rate(mokv_wal_fsync_duration_seconds_bucket[5m])
          )) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: the disk of mökv {{ $labels.instance }} takes {{ $value | humanizeDuration }} (p99) for a durable write
          description: >-
            Means: writes slow down if a majority needs this disk, or if it cannot keep up
            (docs/failures.md#one-slow-disk).
            Look at: what else uses the disk, the limits of its storage class, and its health.
            Do: give the server a faster disk of its own; hand leadership to a server with a good one.
          runbook: docs/runbook.md#mokvslowfsync

      - alert: MokvSlowMember
        expr: mokv_slow == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: mökv {{ $labels.instance }} has a slow {{ $labels.part }}
          description: >-
            Means: durable writes take 100 ms or more, or a round trip or one message 250 ms. The
            cluster serves, but calls and elections take longer.
            Look at: `mokv status`, which names the peer and the time.
            Do: give the server a faster disk or link, or move it closer to the others.
          runbook: docs/runbook.md#mokvslowmember

      - alert: MokvSlowCalls
        expr: |
          histogram_quantile(0.99, sum by (namespace, job, le) (
            rate(mokv_rpc_request_duration_seconds_bucket{method=~"Get|Set|Delete|Range|Put|DeleteRange|Txn"}[5m])
          )) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: calls to mökv {{ $labels.job }}{{ with $labels.namespace }} in {{ . }}{{ end }} take {{ $value | humanizeDuration }} (p99)
          description: >-
            Means: clients wait long for reads or writes of keys.
            Look at: `mokv top`, and the lines "slow call" in the log: docs/runbook.md#it-is-slow.
            Do: have the client that causes the load ask for less, or give the servers what they wait for.
          runbook: docs/runbook.md#mokvslowcalls

      - alert: MokvWritesFailing
        expr: |
          sum by (namespace, job) (rate(mokv_raft_proposals_failed_total[5m]))
          / (
            sum by (namespace, job) (rate(mokv_raft_proposals_failed_total[5m]))
            + sum by (namespace, job) (rate(mokv_raft_proposals_committed_total[5m]))
          ) > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: '{{ $value | humanizePercentage }} of the writes to mökv {{ $labels.job }}{{ with $labels.namespace }} in {{ . }}{{ end }} fail'
          description: >-
            Means: clients get errors, and have to try again.
            Look at: mokv_raft_proposals_failed_total by reason. no_leader and outcome_unknown come
            from elections, overloaded from a disk or network that does not keep up.
            Do: what the section of that reason says.
          runbook: docs/runbook.md#mokvwritesfailing

      - alert: MokvFollowerBehind
        expr: |
          max by (namespace, job, follower) (mokv_raft_follower_lag_entries) > 10000
          and max by (namespace, job, follower) (mokv_raft_follower_contact_age_seconds) <= 30
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: mökv member {{ $labels.follower }} is {{ $value | humanize }} entries behind its leader
          description: >-
            Means: the member answers and does not catch up. It counts for no majority while it is
            behind, so another failure may stop writes.
            Look at: its disk (MokvSlowFsync), its CPU, and the network to the leader.
            Do: give it what it lacks. If it never catches up, replace its machine or disk.
          runbook: docs/runbook.md#mokvfollowerbehind

      - alert: MokvDiskFilling
        expr: mokv_disk_available_bytes / mokv_disk_size_bytes < 0.2
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: the disk of mökv {{ $labels.instance }} has {{ $value | humanizePercentage }} left
          description: >-
            Means: soon the cluster refuses new values.
            Look at: mokv_wal_size_bytes and mokv_snapshot_size_bytes; what is more than these is not
            mökv's, or lies in left-* directories of former servers.
            Do: enlarge the volume, delete left-* directories that nobody needs, or delete keys.
          runbook: docs/runbook.md#mokvdiskfilling

      - alert: MokvMemoryFilling
        expr: mokv_store_memory_occupied_bytes / mokv_store_memory_limit_bytes > 0.8
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: the data of mökv {{ $labels.instance }} needs {{ $value | humanizePercentage }} of the memory it may have
          description: >-
            Means: between 87% and 100% the cluster refuses new values. Reads and deletes go on.
            Look at: `mokv du`, for the keys that take the memory.
            Do: delete keys, or give every member more memory.
          runbook: docs/runbook.md#mokvmemoryfilling

      - alert: MokvPrefixQuotaFilling
        # All members have the same keys, so one alert stands for all.
        expr: max by (namespace, job, prefix) (mokv_prefix_size_bytes / mokv_prefix_quota_bytes) > 0.9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: the prefix {{ $labels.prefix }} of mökv {{ $labels.job }} takes {{ $value | humanizePercentage }} of its quota
          description: >-
            Means: puts that do not fit into the rest are refused. Other prefixes are not affected.
            Look at: `mokv quota list`, and `mokv du` with that prefix.
            Do: delete keys there, or raise the quota with `mokv quota set PREFIX SIZE`, and in the file of
            `mokv auth apply` or the chart's auth.quotas if it is there.
          runbook: docs/runbook.md#mokvprefixquotafilling

      - alert: MokvDiskAlmostFull
        expr: mokv_disk_available_bytes / mokv_disk_size_bytes < 0.05
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: the disk of mökv {{ $labels.instance }} is almost full ({{ $value | humanizePercentage }} left)
          description: >-
            Means: new values are refused as soon as the leader or a majority has no room for more log.
            Disks of one size fill up together, so the others are next.
            Look at: the disks of all members.
            Do: enlarge the volume now, one member after the other.
          runbook: docs/runbook.md#mokvdiskfilling

      - alert: MokvCorrupt
        expr: max by (namespace, job) (mokv_corrupt) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: the members of mökv {{ $labels.job }}{{ with $labels.namespace }} in {{ . }}{{ end }} have different data
          description: >-
            Means: a store is damaged, and no majority agrees, so no member heals. Some answers may be
            wrong.
            Look at: the line "alarm CORRUPT" in each member's log.
            Do: start the members that are down; restart a member that logs damaged memory.
          runbook: docs/runbook.md#mokvcorrupt

      - alert: MokvDamageFound
        expr: |
          increase(mokv_damaged_files_total[1h]) > 0
          or (mokv_healed == 1 and time() - process_start_time_seconds < 3600)
        labels:
          severity: warning
        annotations:
          summary: mökv {{ $labels.instance }} has found damaged data within the last hour
          description: >-
            Means: the member has repaired a file, or has copied the data from the others.
            Look at: the finding in its log, and the machine's log for errors of the disk or the memory.
            Do: replace the disk or the machine if it happens again.
          runbook: docs/runbook.md#mokvdamagefound

      - alert: MokvRestarting
        expr: |
          changes(process_start_time_seconds[15m]) > 3
          and on (namespace, job, instance) mokv_build_info
        labels:
          severity: warning
        annotations:
          summary: mökv {{ $labels.instance }} started {{ $value | humanize }} times in 15 minutes
          description: >-
            Means: the process ends again and again, or is killed.
            Look at: its last log lines and its exit code: 74 is a failed disk, 137 most often memory.
            Do: what the log says; `mokv doctor` on its machine checks what it needs.
          runbook: docs/runbook.md#mokvrestarting

      - alert: MokvLeaderFlapping
        expr: max by (namespace, job) (increase(mokv_raft_elections_total[15m])) > 5
        labels:
          severity: warning
        annotations:
          summary: mökv {{ $labels.job }}{{ with $labels.namespace }} in {{ . }}{{ end }} had {{ $value | humanize }} elections in 15 minutes
          description: >-
            Means: leaders do not stay. Each change delays reads and writes.
            Look at: MokvSlowFsync, CPU throttling, lost packets between members, restarts.
            Do: remove the cause; more CPU or a faster disk most often.
          runbook: docs/runbook.md#mokvleaderflapping

      - alert: MokvCertificateExpiring
        expr: mokv_tls_expiry_timestamp_seconds and mokv_tls_expires_soon == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: the {{ $labels.certificate }} certificate of mökv {{ $labels.instance }} expires at {{ $value | humanizeTimestamp }}
          description: >-
            Means: from then on, clients and members can open no connection to this member.
            Look at: `mokv status`, and the member's log if the file was already replaced.
            Do: renew the certificate, and replace its file. The member needs no restart.
          runbook: docs/runbook.md#mokvcertificateexpiring

      - alert: MokvCertificateLacksHost
        expr: mokv_tls_lacks_host == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: the certificate of mökv {{ $labels.instance }} lacks its host
          description: >-
            Means: clients that dial the member's advertised address refuse its certificate.
            Look at: the member's log, which names the host.
            Do: issue a certificate with that host, and replace the file.
          runbook: docs/runbook.md#mokvcertificatelackshost

      - alert: MokvCertificateFilesUnusable
        expr: mokv_tls_files_unusable == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: mökv {{ $labels.instance }} cannot use its certificate or key files
          description: >-
            Means: the member still runs, but could not start again.
            Look at: the member's log, which names the file and the cause.
            Do: correct that file, and restart no member until then.
          runbook: docs/runbook.md#mokvcertificatefilesunusable

      - alert: MokvAuditLinesDropped
        expr: increase(mokv_audit_lines_dropped_total[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: mökv {{ $labels.instance }} has dropped lines of its audit log
          description: >-
            Means: some changes are not on record, so docs/runbook.md#who-changed-this-key may miss them.
            Look at: the server's log, and the free space and the speed of that file's disk.
            Do: make room, rotate the file more often, or move it to a faster disk.
          runbook: docs/runbook.md#mokvauditlinesdropped

      - alert: MokvArchiveBehind
        expr: |
          min by (namespace, job) (mokv_archive_lag_seconds) > 60
          or (
            max by (namespace, job) (max_over_time(mokv_archive_lag_seconds[1d]))
            unless on (namespace, job) mokv_archive_lag_seconds
          )
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: the archive of mökv {{ $labels.job }}{{ with $labels.namespace }} in {{ . }}{{ end }} is behind
          description: >-
            Means: no archiver is within a minute of the cluster, so a lost site would lose the latest writes.
            Look at: whether the archiver runs, its log, and mokv_archive_failures_total.
            Do: repair what its log names: the bucket, the credentials, or the way to the cluster.
          runbook: docs/runbook.md#mokvarchivebehind

      - alert: MokvArchiveHole
        # An archiver finds most holes at its start, before its first scrape.
        expr: |
          max by (namespace, job) (
            increase(mokv_archive_holes_total[1h]) > 0
            or (mokv_archive_holes_total > 0 unless mokv_archive_holes_total offset 1h)
          )
        labels:
          severity: warning
        annotations:
          summary: the archive of mökv {{ $labels.job }}{{ with $labels.namespace }} in {{ . }}{{ end }} has a new hole
          description: >-
            Means: the cluster compacted revisions before an archiver read them. They cannot be restored.
            Look at: `mokv archive status`, and why no archiver was watching.
            Do: keep more history in the cluster, or run a second archiver.
          runbook: docs/runbook.md#mokvarchivehole

      - alert: MokvArchiveFailing
        # A listing may take five minutes to fail.
        expr: max by (namespace, job, task) (increase(mokv_archive_failures_total[10m])) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: an archiver of mökv {{ $labels.job }}{{ with $labels.namespace }} in {{ . }}{{ end }} keeps failing at {{ $labels.task }}
          description: >-
            Means: the task has kept failing for 30 minutes. Without merge or prune, the archive grows and restores slow down.
            Look at: the archiver's log.
            Do: repair what its log names, such as the permission to delete objects.
          runbook: docs/runbook.md#mokvarchivefailing

      - alert: MokvArchiveWithoutRetention
        expr: min by (namespace, job) (mokv_archive_timelines_without_retention) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: the archive of mökv {{ $labels.job }}{{ with $labels.namespace }} in {{ . }}{{ end }} has a timeline without retention
          description: >-
            Means: a timeline stores no retention, so it is never pruned.
            Look at: `mokv archive status`.
            Do: give the archiver --retention. Delete an earlier timeline with `mokv archive prune`.
          runbook: docs/runbook.md#mokvarchivewithoutretention

      - alert: MokvArchiveTimelineOutlived
        expr: min by (namespace, job, timeline) (mokv_archive_outlived_timeline_bytes) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: timeline {{ $labels.timeline }} in the archive of mökv {{ $labels.job }}{{ with $labels.namespace }} in {{ . }}{{ end }} has outlived its retention
          description: >-
            Means: the timeline has ended, and its last state of {{ $value | humanize1024 }}B stays until you delete it.
            Look at: `mokv archive status`. The timeline may be the only backup of its cluster.
            Do: if it is not needed, run `mokv archive prune URL --timeline {{ $labels.timeline }}`.
          runbook: docs/runbook.md#mokvarchivetimelineoutlived
