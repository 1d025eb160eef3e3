# Unit tests of deploy/mokv/files/alerts.yaml for `promtool test rules`: each alert fires for its
# reason, and not for what looks like it.
rule_files:
  - ../../../deploy/mokv/files/alerts.yaml

evaluation_interval: 15s

tests:
  - name: a cluster whose servers all know no leader has none; one cut off server is not the cluster
    interval: 15s
    input_series:
      - {series: 'mokv_raft_has_leader{namespace="a", job="kv", instance="0"}', values: '1x4 0x20'}
      - {series: 'mokv_raft_has_leader{namespace="a", job="kv", instance="1"}', values: '1x4 0x20'}
      - {series: 'mokv_raft_has_leader{namespace="b", job="kv", instance="0"}', values: '1x24'}
      - {series: 'mokv_raft_has_leader{namespace="b", job="kv", instance="1"}', values: '0x24'}
    promql_expr_test:
      - {eval_time: 1m, expr: 'ALERTS{alertname="MokvNoLeader", alertstate="firing"}', exp_samples: []}
      - eval_time: 2m
        expr: 'ALERTS{alertname="MokvNoLeader", alertstate="firing"}'
        exp_samples:
          - {labels: 'ALERTS{alertname="MokvNoLeader", alertstate="firing", severity="critical", namespace="a", job="kv"}', value: 1}

  - name: a second cluster is one that outlasts a swap of addresses
    interval: 15s
    input_series:
      - {series: 'mokv_foreign_servers{namespace="a", job="kv", instance="0"}', values: '1x4 0x6 2x20'}
    promql_expr_test:
      - {eval_time: 3m, expr: 'ALERTS{alertname="MokvSecondCluster", alertstate="firing"}', exp_samples: []}
      - eval_time: 6m
        expr: 'ALERTS{alertname="MokvSecondCluster", alertstate="firing"}'
        exp_samples:
          - {labels: 'ALERTS{alertname="MokvSecondCluster", alertstate="firing", severity="critical", namespace="a", job="kv"}', value: 1}

  - name: nothing is scraped when no server says what it is
    interval: 1m
    input_series:
      - {series: 'mokv_build_info{instance="0"}', values: '1x5 stale'}
    promql_expr_test:
      - {eval_time: 5m, expr: 'ALERTS{alertname="MokvNothingScraped", alertstate="firing"}', exp_samples: []}
      - eval_time: 15m
        expr: 'ALERTS{alertname="MokvNothingScraped", alertstate="firing"}'
        exp_samples:
          - {labels: 'ALERTS{alertname="MokvNothingScraped", alertstate="firing", severity="critical"}', value: 1}

  - name: a member is down when it has been silent for long, and its restart is none
    interval: 15s
    input_series:
      - {series: 'mokv_raft_follower_contact_age_seconds{namespace="a", job="kv", follower="kv-1", instance="0"}', values: '0x2 15+15x20'}
      - {series: 'mokv_raft_follower_contact_age_seconds{namespace="a", job="kv", follower="kv-2", instance="0"}', values: '0x2 15 30 45 0x20'}
    promql_expr_test:
      - {eval_time: 1m30s, expr: 'ALERTS{alertname="MokvMemberDown", alertstate="firing"}', exp_samples: []}
      - eval_time: 3m
        expr: 'ALERTS{alertname="MokvMemberDown", alertstate="firing"}'
        exp_samples:
          - {labels: 'ALERTS{alertname="MokvMemberDown", alertstate="firing", severity="warning", namespace="a", job="kv", follower="kv-1"}', value: 1}

  - name: a quorum is at risk when the leader may lose nobody, which is as it should be below three voters
    interval: 15s
    input_series:
      - {series: 'mokv_raft_failures_tolerated{namespace="a", job="kv", instance="0"}', values: '1x4 0x20'}
      - {series: 'mokv_raft_members{namespace="a", job="kv", kind="voter", instance="0"}', values: '3x24'}
      - {series: 'mokv_raft_failures_tolerated{namespace="b", job="kv", instance="0"}', values: '0x24'}
      - {series: 'mokv_raft_members{namespace="b", job="kv", kind="voter", instance="0"}', values: '1x24'}
    promql_expr_test:
      - {eval_time: 2m, expr: 'ALERTS{alertname="MokvQuorumAtRisk", alertstate="firing"}', exp_samples: []}
      - eval_time: 4m
        expr: 'ALERTS{alertname="MokvQuorumAtRisk", alertstate="firing"}'
        exp_samples:
          - {labels: 'ALERTS{alertname="MokvQuorumAtRisk", alertstate="firing", severity="critical", namespace="a", job="kv"}', value: 1}

  - name: an fsync is slow when one write in a hundred takes longer than 100 ms
    interval: 15s
    input_series:
      - {series: 'mokv_wal_fsync_duration_seconds_bucket{job="kv", instance="slow", le="0.1"}', values: '0+90x60'}
      - {series: 'mokv_wal_fsync_duration_seconds_bucket{job="kv", instance="slow", le="0.25"}', values: '0+100x60'}
      - {series: 'mokv_wal_fsync_duration_seconds_bucket{job="kv", instance="slow", le="+Inf"}', values: '0+100x60'}
      - {series: 'mokv_wal_fsync_duration_seconds_bucket{job="kv", instance="good", le="0.1"}', values: '0+100x60'}
      - {series: 'mokv_wal_fsync_duration_seconds_bucket{job="kv", instance="good", le="+Inf"}', values: '0+100x60'}
    promql_expr_test:
      - {eval_time: 4m, expr: 'ALERTS{alertname="MokvSlowFsync", alertstate="firing"}', exp_samples: []}
      - eval_time: 12m
        expr: 'ALERTS{alertname="MokvSlowFsync", alertstate="firing"}'
        exp_samples:
          - {labels: 'ALERTS{alertname="MokvSlowFsync", alertstate="firing", severity="warning", job="kv", instance="slow"}', value: 1}

  - name: a member is slow when its disk or a link is for five minutes
    interval: 15s
    input_series:
      - {series: 'mokv_slow{job="kv", instance="0", part="link"}', values: '1x60'}
      - {series: 'mokv_slow{job="kv", instance="0", part="disk"}', values: '1x8 0x52'}
    promql_expr_test:
      - eval_time: 6m
        expr: 'ALERTS{alertname="MokvSlowMember", alertstate="firing"}'
        exp_samples:
          - {labels: 'ALERTS{alertname="MokvSlowMember", alertstate="firing", severity="warning", job="kv", instance="0", part="link"}', value: 1}

  - name: calls are slow when reads or writes of keys are, and not when others are
    interval: 15s
    input_series:
      - {series: 'mokv_rpc_request_duration_seconds_bucket{job="slow", method="Range", le="1"}', values: '0+90x80'}
      - {series: 'mokv_rpc_request_duration_seconds_bucket{job="slow", method="Range", le="5"}', values: '0+100x80'}
      - {series: 'mokv_rpc_request_duration_seconds_bucket{job="slow", method="Range", le="+Inf"}', values: '0+100x80'}
      - {series: 'mokv_rpc_request_duration_seconds_bucket{job="good", method="Snapshot", le="1"}', values: '0x80'}
      - {series: 'mokv_rpc_request_duration_seconds_bucket{job="good", method="Snapshot", le="5"}', values: '0+100x80'}
      - {series: 'mokv_rpc_request_duration_seconds_bucket{job="good", method="Snapshot", le="+Inf"}', values: '0+100x80'}
    promql_expr_test:
      - eval_time: 16m
        expr: 'ALERTS{alertname="MokvSlowCalls", alertstate="firing"}'
        exp_samples:
          - {labels: 'ALERTS{alertname="MokvSlowCalls", alertstate="firing", severity="warning", job="slow"}', value: 1}

  - name: dropped lines of the audit log are reported for a quarter of an hour
    interval: 15s
    input_series:
      - {series: 'mokv_audit_lines_dropped_total{job="kv", instance="0"}', values: '0x8 5x100'}
    promql_expr_test:
      - eval_time: 5m
        expr: 'ALERTS{alertname="MokvAuditLinesDropped", alertstate="firing"}'
        exp_samples:
          - {labels: 'ALERTS{alertname="MokvAuditLinesDropped", alertstate="firing", severity="warning", job="kv", instance="0"}', value: 1}
      - {eval_time: 20m, expr: 'ALERTS{alertname="MokvAuditLinesDropped", alertstate="firing"}', exp_samples: []}

  - name: writes fail when more than one in twenty does, over all servers and reasons
    interval: 15s
    input_series:
      - {series: 'mokv_raft_proposals_committed_total{job="bad", instance="0"}', values: '0+90x60'}
      - {series: 'mokv_raft_proposals_failed_total{job="bad", instance="0", reason="no_leader"}', values: '0+5x60'}
      - {series: 'mokv_raft_proposals_failed_total{job="bad", instance="1", reason="overloaded"}', values: '0+5x60'}
      - {series: 'mokv_raft_proposals_committed_total{job="good", instance="0"}', values: '0+99x60'}
      - {series: 'mokv_raft_proposals_failed_total{job="good", instance="0", reason="no_leader"}', values: '0+1x60'}
      - {series: 'mokv_raft_proposals_committed_total{job="idle", instance="0"}', values: '7x60'}
      - {series: 'mokv_raft_proposals_failed_total{job="idle", instance="0", reason="no_leader"}', values: '3x60'}
    promql_expr_test:
      - eval_time: 12m
        expr: 'ALERTS{alertname="MokvWritesFailing", alertstate="firing"}'
        exp_samples:
          - {labels: 'ALERTS{alertname="MokvWritesFailing", alertstate="firing", severity="critical", job="bad"}', value: 1}

  - name: a follower is behind when it answers and does not catch up; one that is down is another matter
    interval: 15s
    input_series:
      - {series: 'mokv_raft_follower_lag_entries{job="kv", follower="slow", instance="0"}', values: '20000x80'}
      - {series: 'mokv_raft_follower_contact_age_seconds{job="kv", follower="slow", instance="0"}', values: '0x80'}
      - {series: 'mokv_raft_follower_lag_entries{job="kv", follower="down", instance="0"}', values: '20000x80'}
      - {series: 'mokv_raft_follower_contact_age_seconds{job="kv", follower="down", instance="0"}', values: '60+15x80'}
      - {series: 'mokv_raft_follower_lag_entries{job="kv", follower="caught-up", instance="0"}', values: '20000x20 3x60'}
      - {series: 'mokv_raft_follower_contact_age_seconds{job="kv", follower="caught-up", instance="0"}', values: '0x80'}
    promql_expr_test:
      - eval_time: 15m
        expr: 'ALERTS{alertname="MokvFollowerBehind", alertstate="firing"}'
        exp_samples:
          - {labels: 'ALERTS{alertname="MokvFollowerBehind", alertstate="firing", severity="warning", job="kv", follower="slow"}', value: 1}

  - name: a disk is filling below 20 percent, and almost full below 5
    interval: 1m
    input_series:
      - {series: 'mokv_disk_size_bytes{instance="0"}', values: '100x40'}
      - {series: 'mokv_disk_available_bytes{instance="0"}', values: '30x4 15x20 4x20'}
    promql_expr_test:
      - {eval_time: 4m, expr: 'ALERTS{alertname="MokvDiskFilling", alertstate="firing"}', exp_samples: []}
      - eval_time: 20m
        expr: 'ALERTS{alertname="MokvDiskFilling", alertstate="firing"}'
        exp_samples:
          - {labels: 'ALERTS{alertname="MokvDiskFilling", alertstate="firing", severity="warning", instance="0"}', value: 1}
      - {eval_time: 20m, expr: 'ALERTS{alertname="MokvDiskAlmostFull", alertstate="firing"}', exp_samples: []}
      - eval_time: 30m
        expr: 'ALERTS{alertname="MokvDiskAlmostFull", alertstate="firing"}'
        exp_samples:
          - {labels: 'ALERTS{alertname="MokvDiskAlmostFull", alertstate="firing", severity="critical", instance="0"}', value: 1}

  - name: memory is filling above 80 percent of its limit
    interval: 1m
    input_series:
      - {series: 'mokv_store_memory_limit_bytes{instance="0"}', values: '100x30'}
      - {series: 'mokv_store_memory_occupied_bytes{instance="0"}', values: '70x10 85x20'}
    promql_expr_test:
      - {eval_time: 10m, expr: 'ALERTS{alertname="MokvMemoryFilling"}', exp_samples: []}
      - eval_time: 25m
        expr: 'ALERTS{alertname="MokvMemoryFilling", alertstate="firing"}'
        exp_samples:
          - {labels: 'ALERTS{alertname="MokvMemoryFilling", alertstate="firing", severity="warning", instance="0"}', value: 1}

  - name: a prefix above 90 percent of its quota raises one alert for all members
    interval: 1m
    input_series:
      - {series: 'mokv_prefix_quota_bytes{job="a", instance="0", prefix="ads/"}', values: '100x30'}
      - {series: 'mokv_prefix_quota_bytes{job="a", instance="1", prefix="ads/"}', values: '100x30'}
      - {series: 'mokv_prefix_quota_bytes{job="a", instance="0", prefix="shop/"}', values: '1000x30'}
      - {series: 'mokv_prefix_size_bytes{job="a", instance="0", prefix="ads/"}', values: '85x10 95x20'}
      - {series: 'mokv_prefix_size_bytes{job="a", instance="1", prefix="ads/"}', values: '85x10 95x20'}
      - {series: 'mokv_prefix_size_bytes{job="a", instance="0", prefix="shop/"}', values: '500x30'}
    promql_expr_test:
      - {eval_time: 10m, expr: 'ALERTS{alertname="MokvPrefixQuotaFilling"}', exp_samples: []}
      - eval_time: 20m
        expr: 'ALERTS{alertname="MokvPrefixQuotaFilling", alertstate="firing"}'
        exp_samples:
          - {labels: 'ALERTS{alertname="MokvPrefixQuotaFilling", alertstate="firing", severity="warning", job="a", prefix="ads/"}', value: 1}

  - name: a cluster is corrupt once the alarm outlasts the start of a healing
    interval: 1m
    input_series:
      - {series: 'mokv_corrupt{job="bad", instance="0"}', values: '0x2 1x10'}
      - {series: 'mokv_corrupt{job="good", instance="0"}', values: '0x4 1 0x10'}
    promql_expr_test:
      - eval_time: 5m
        expr: 'ALERTS{alertname="MokvCorrupt", alertstate="firing"}'
        exp_samples:
          - {labels: 'ALERTS{alertname="MokvCorrupt", alertstate="firing", severity="critical", job="bad"}', value: 1}

  - name: a repair and a healing are reported for an hour
    interval: 1m
    input_series:
      - {series: 'mokv_damaged_files_total{instance="0"}', values: '0x5 1x90'}
      - {series: 'mokv_healed{instance="1"}', values: '1x95'}
      - {series: 'process_start_time_seconds{instance="1"}', values: '0x95'}
    promql_expr_test:
      - eval_time: 30m
        expr: 'ALERTS{alertname="MokvDamageFound", alertstate="firing"}'
        exp_samples:
          - {labels: 'ALERTS{alertname="MokvDamageFound", alertstate="firing", severity="warning", instance="0"}', value: 1}
          - {labels: 'ALERTS{alertname="MokvDamageFound", alertstate="firing", severity="warning", instance="1"}', value: 1}
      - {eval_time: 80m, expr: 'ALERTS{alertname="MokvDamageFound"}', exp_samples: []}

  - name: a server is restarting when it starts over and over; other programs are not looked at
    interval: 1m
    input_series:
      - {series: 'mokv_build_info{job="kv", instance="0", version="1"}', values: '1x20'}
      - {series: 'process_start_time_seconds{job="kv", instance="0"}', values: '1x3 2x2 3x2 4x2 5x12'}
      - {series: 'mokv_build_info{job="kv", instance="1", version="1"}', values: '1x20'}
      - {series: 'process_start_time_seconds{job="kv", instance="1"}', values: '1x10 2x12'}
      - {series: 'process_start_time_seconds{job="other", instance="0"}', values: '1+1x20'}
    promql_expr_test:
      - {eval_time: 5m, expr: 'ALERTS{alertname="MokvRestarting", alertstate="firing"}', exp_samples: []}
      - eval_time: 15m
        expr: 'ALERTS{alertname="MokvRestarting", alertstate="firing"}'
        exp_samples:
          - {labels: 'ALERTS{alertname="MokvRestarting", alertstate="firing", severity="warning", job="kv", instance="0"}', value: 1}

  - name: leaders flap when there are many elections; those of a rolling restart are few
    interval: 1m
    input_series:
      - {series: 'mokv_raft_elections_total{job="bad", instance="0"}', values: '0+1x20'}
      - {series: 'mokv_raft_elections_total{job="good", instance="0"}', values: '0x5 1x2 2x2 3x20'}
    promql_expr_test:
      - {eval_time: 3m, expr: 'ALERTS{alertname="MokvLeaderFlapping", alertstate="firing"}', exp_samples: []}
      - eval_time: 15m
        expr: 'ALERTS{alertname="MokvLeaderFlapping", alertstate="firing"}'
        exp_samples:
          - {labels: 'ALERTS{alertname="MokvLeaderFlapping", alertstate="firing", severity="warning", job="bad"}', value: 1}

  - name: an archive is behind when all its archivers lag or are gone
    interval: 1m
    input_series:
      - {series: 'mokv_archive_lag_seconds{job="lags", instance="0"}', values: '1 60+60x20'}
      - {series: 'mokv_archive_lag_seconds{job="gone", instance="0"}', values: '1 1 stale'}
      - {series: 'mokv_archive_lag_seconds{job="two", instance="0"}', values: '1 60+60x20'}
      - {series: 'mokv_archive_lag_seconds{job="two", instance="1"}', values: '1x21'}
    promql_expr_test:
      - {eval_time: 5m, expr: 'ALERTS{alertname="MokvArchiveBehind", alertstate="firing"}', exp_samples: []}
      - eval_time: 10m
        expr: 'ALERTS{alertname="MokvArchiveBehind", alertstate="firing"}'
        exp_samples:
          - {labels: 'ALERTS{alertname="MokvArchiveBehind", alertstate="firing", severity="warning", job="gone"}', value: 1}
          - {labels: 'ALERTS{alertname="MokvArchiveBehind", alertstate="firing", severity="warning", job="lags"}', value: 1}

  - name: a hole is reported for an hour, also by an archiver that has just started
    interval: 10m
    input_series:
      - {series: 'mokv_archive_holes_total{job="runs", instance="0"}', values: '0x8 1x12'}
      - {series: 'mokv_archive_holes_total{job="starts", instance="0"}', values: '_x9 1x12'}
      - {series: 'mokv_archive_holes_total{job="whole", instance="0"}', values: '0x21'}
    promql_expr_test:
      - eval_time: 1h41m
        expr: 'ALERTS{alertname="MokvArchiveHole", alertstate="firing"}'
        exp_samples:
          - {labels: 'ALERTS{alertname="MokvArchiveHole", alertstate="firing", severity="warning", job="runs"}', value: 1}
          - {labels: 'ALERTS{alertname="MokvArchiveHole", alertstate="firing", severity="warning", job="starts"}', value: 1}
      - {eval_time: 3h1m, expr: 'ALERTS{alertname="MokvArchiveHole", alertstate="firing"}', exp_samples: []}

  - name: an archiver's failures are reported if they last
    interval: 1m
    input_series:
      - {series: 'mokv_archive_failures_total{job="a", instance="0", task="merge"}', values: '0+1x40'}
      - {series: 'mokv_archive_failures_total{job="a", instance="0", task="watch"}', values: '0+50x10 500x30'}
    promql_expr_test:
      - {eval_time: 19m, expr: 'ALERTS{alertname="MokvArchiveFailing", alertstate="firing"}', exp_samples: []}
      - eval_time: 35m
        expr: 'ALERTS{alertname="MokvArchiveFailing", alertstate="firing"}'
        exp_samples:
          - {labels: 'ALERTS{alertname="MokvArchiveFailing", alertstate="firing", severity="warning", job="a", task="merge"}', value: 1}

  - name: an archive lacks a retention until one of its archivers has set it
    interval: 1m
    input_series:
      - {series: 'mokv_archive_timelines_without_retention{job="upgraded", instance="0"}', values: '1x20'}
      - {series: 'mokv_archive_timelines_without_retention{job="set", instance="0"}', values: '1x20'}
      - {series: 'mokv_archive_timelines_without_retention{job="set", instance="1"}', values: '1x5 0x15'}
    promql_expr_test:
      - eval_time: 20m
        expr: 'ALERTS{alertname="MokvArchiveWithoutRetention", alertstate="firing"}'
        exp_samples:
          - {labels: 'ALERTS{alertname="MokvArchiveWithoutRetention", alertstate="firing", severity="warning", job="upgraded"}', value: 1}

  - name: an ended timeline is named until the operator deletes it
    interval: 1m
    input_series:
      - {series: 'mokv_archive_outlived_timeline_bytes{job="a", timeline="1"}', values: '4096x20 stale'}
      - {series: 'mokv_archive_outlived_timeline_bytes{job="a", timeline="2"}', values: '0x30'}
    promql_expr_test:
      - eval_time: 20m
        expr: 'ALERTS{alertname="MokvArchiveTimelineOutlived", alertstate="firing"}'
        exp_samples:
          - {labels: 'ALERTS{alertname="MokvArchiveTimelineOutlived", alertstate="firing", severity="warning", job="a", timeline="1"}', value: 1}
      - {eval_time: 25m, expr: 'ALERTS{alertname="MokvArchiveTimelineOutlived", alertstate="firing"}', exp_samples: []}

  - name: a certificate is named until it is replaced, and a short-lived one only if its renewal is late
    interval: 1m
    input_series:
      - {series: 'mokv_tls_expiry_timestamp_seconds{instance="late", certificate="member"}', values: '900x5 9000x5'}
      - {series: 'mokv_tls_expires_soon{instance="late", certificate="member"}', values: '1x5 0x5'}
      - {series: 'mokv_tls_expiry_timestamp_seconds{instance="short", certificate="member"}', values: '600+60x11'}
      - {series: 'mokv_tls_expires_soon{instance="short", certificate="member"}', values: '0x11'}
      - {series: 'mokv_tls_lacks_host{instance="wrong"}', values: '1x5 0x5'}
      - {series: 'mokv_tls_files_unusable{instance="mixed"}', values: '1x5 0x5'}
      - {series: 'mokv_tls_files_unusable{instance="halfway"}', values: '0x3 1 0x6'}
    promql_expr_test:
      - eval_time: 4m
        expr: 'ALERTS{alertname=~"MokvCertificate.*", alertstate="firing"}'
        exp_samples:
          - {labels: 'ALERTS{alertname="MokvCertificateExpiring", alertstate="firing", severity="warning", instance="late", certificate="member"}', value: 1}
          - {labels: 'ALERTS{alertname="MokvCertificateLacksHost", alertstate="firing", severity="warning", instance="wrong"}', value: 1}
          - {labels: 'ALERTS{alertname="MokvCertificateFilesUnusable", alertstate="firing", severity="warning", instance="mixed"}', value: 1}
      - {eval_time: 8m, expr: 'ALERTS{alertname=~"MokvCertificate.*"}', exp_samples: []}
