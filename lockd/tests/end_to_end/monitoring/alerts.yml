# For `promtool test rules`. All is well until the 20th minute, and in trouble from then on.
rule_files: [../../../../deploy/monitoring/alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - { series: 'lockd_node_leading{cell="a", node="1"}', values: "1+0x19 0+0x40" }
      - { series: 'up{job="lockd", instance="node-1:9188"}', values: "1+0x19 0+0x40" }
      - { series: 'lockd_node_peer_silence_seconds{cell="a", peer="3"}', values: "0+0x19 60+60x40" }
      - { series: 'lockd_node_missing_entries{cell="a", node="2"}', values: "9+0x19 5000+0x40" }
      - series: 'lockd_node_quota_usage_ratio{cell="a", quota="bytes_per_identity", identity="shop"}'
        values: "0.79+0x19 0.81+0x40"
      # 14 days and 20 minutes after the beginning.
      - series: 'lockd_node_certificate_expiry_timestamp_seconds{cell="a", certificate="node"}'
        values: "1210800+0x60"
      - series: 'lockd_node_log_write_seconds_bucket{cell="a", node="1", le="0.05"}'
        values: "0+100x19 2000+0x40"
      - series: 'lockd_node_log_write_seconds_bucket{cell="a", node="1", le="1"}'
        values: "0+100x60"
      - series: 'lockd_node_log_write_seconds_bucket{cell="a", node="1", le="+Inf"}'
        values: "0+100x60"
      - { series: 'lockd_node_damages_total{cell="a", node="1"}', values: "4+0x19 5+0x40" }
      - { series: 'lockd_node_elections_total{cell="a", node="1"}', values: "7+0x19 8+1x40" }
      - { series: 'lockd_gateway_server_up{instance="gateway:9187"}', values: "1+0x19 0+0x40" }
      - { series: 'lockd_gateway_primary_unconfirmed{instance="slow:9187"}', values: "0+0x19 1+0x40" }
      - { series: 'lockd_gateway_cell_up{instance="gateway:9187"}', values: "1+0x19 0+0x40" }
      - { series: 'lockd_gateway_fence_open{instance="gateway:9187"}', values: "0+0x19 1+0x40" }
      - { series: 'lockd_gateway_problems{instance="gateway:9187"}', values: "0+0x19 1+0x40" }
      - { series: 'lockd_gateway_problems{instance="other:9187"}', values: "0+0x19 1+0x40" }
      - { series: 'lockd_gateway_fence_unchecked{instance="gateway:9187"}', values: "0+0x19 1+0x40" }
      - { series: 'lockd_gateway_fence_unchecked{instance="other:9187"}', values: "0+0x16 1+0x43" }
      - { series: 'up{job="lockd-gateway", instance="third:9187"}', values: "1+0x19 0+0x40" }
      - { series: 'up{job="lockd-agent", instance="other:9189"}', values: "1+0x19 0+0x40" }
      - { series: 'up{job="lockd", instance="node-2:9188"}', values: "1+0x60" }
      - series: 'lockd_gateway_refusals_total{instance="gateway:9187", locks="a/%", code="FN001"}'
        values: "3+0x19 4+1x40"
      - { series: 'lockd_agent_cell_up{instance="host:9189"}', values: "1+0x19 0+0x40" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 19m, exp_samples: [] }
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="LockdNoLeader"}', value: 1 }
          - { labels: '{alertname="LockdNodeDown"}', value: 1 }
          - { labels: '{alertname="LockdNodeSilent"}', value: 1 }
          - { labels: '{alertname="LockdNodeBehind"}', value: 1 }
          - { labels: '{alertname="LockdCertificateExpires"}', value: 1 }
          - { labels: '{alertname="LockdQuotaNearlyReached"}', value: 1 }
          - { labels: '{alertname="LockdDiskSlow"}', value: 1 }
          - { labels: '{alertname="LockdDiskDamaged"}', value: 1 }
          - { labels: '{alertname="LockdManyElections"}', value: 1 }
          - { labels: '{alertname="LockdGatewayNotReady"}', value: 1 }
          - { labels: '{alertname="LockdPrimaryUnconfirmed"}', value: 1 }
          - { labels: '{alertname="LockdStaleWritesRefused"}', value: 1 }
          - { labels: '{alertname="LockdAgentNotReady"}', value: 1 }
          - { labels: '{alertname="LockdGatewayDown"}', value: 1 }
          - { labels: '{alertname="LockdGatewayWithoutCell"}', value: 1 }
          - { labels: '{alertname="LockdFenceOpen"}', value: 1 }
          - { labels: '{alertname="LockdFenceUnchecked"}', value: 1 }
          - { labels: '{alertname="LockdFenceProblem"}', value: 1 }
          - { labels: '{alertname="LockdAgentDown"}', value: 1 }

  - name: gateways are at their connection limit
    interval: 1m
    input_series:
      - { series: 'lockd_gateway_connections{instance="idle"}', values: "9+0x19 10+0x20" }
      - { series: 'lockd_gateway_connections_max{instance="idle"}', values: "10+0x40" }
      # Clients come and go, and every scrape happens to see a free place.
      - { series: 'lockd_gateway_connections{instance="busy"}', values: "9+0x40" }
      - { series: 'lockd_gateway_connections_max{instance="busy"}', values: "10+0x40" }
      - series: 'lockd_gateway_connection_limit_reached_total{instance="busy"}'
        values: "0+0x19 5+5x20"
      - series: 'lockd_gateway_connection_limit_reached_total{instance="one-peak"}'
        values: "0+0x19 1+0x20"
    promql_expr_test:
      - { expr: 'ALERTS{alertname="LockdGatewayFull"}', eval_time: 19m, exp_samples: [] }
      - expr: 'count by (instance) (ALERTS{alertname="LockdGatewayFull", alertstate="firing"})'
        eval_time: 23m
        exp_samples:
          - { labels: '{instance="idle"}', value: 1 }
          - { labels: '{instance="busy"}', value: 1 }

  - name: FN004 lasts at one gateway, and passes with a failover at another
    interval: 1m
    input_series:
      - series: 'lockd_gateway_refusals_total{instance="lasting", locks="other", code="FN004"}'
        values: "0+0x19 1+1x20"
      - series: 'lockd_gateway_refusals_total{instance="failover", locks="other", code="FN004"}'
        values: "0+0x19 400 900+0x19"
      - series: 'lockd_gateway_refusals_total{instance="no-ticket", locks="other", code="FN002"}'
        values: "0+9x40"
    promql_expr_test:
      - expr: 'ALERTS{alertname="LockdGatewayRefusesHolders", alertstate="firing"}'
        eval_time: 24m
        exp_samples: []
      - expr: >-
          count by (instance) (ALERTS{alertname="LockdGatewayRefusesHolders", alertstate="firing"})
        eval_time: 25m
        exp_samples: [{ labels: '{instance="lasting"}', value: 1 }]

  - name: holders are ended at two gateways, and one of them retries
    interval: 1m
    input_series:
      - series: 'lockd_gateway_ended_holders_total{instance="ended", locks="other", side="successor"}'
        values: "0+0x19 1+0x20"
      - series: 'lockd_gateway_ended_holders_total{instance="retried", locks="other", side="holder"}'
        values: "0+0x19 1+0x20"
      - series: 'lockd_gateway_ended_holders_total{instance="retried", locks="other", side="successor"}'
        values: "0+0x19 1+0x20"
      - series: 'lockd_gateway_refusals_total{instance="retried", locks="other", code="FN001"}'
        values: "0+0x19 1+0x20"
      # A finished holder's connection is no accident.
      - { series: 'lockd_gateway_ended_connections_total{instance="finished"}', values: "0+0x19 1+0x20" }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="LockdStaleWritesRefused"}', eval_time: 19m, exp_samples: [] }
      - expr: 'count by (instance) (ALERTS{alertname="LockdStaleWritesRefused", alertstate="firing"})'
        eval_time: 21m
        exp_samples:
          - { labels: '{instance="ended"}', value: 1 }
          - { labels: '{instance="retried"}', value: 1 }
      - { expr: 'ALERTS{alertname="LockdStaleWritesRefused"}', eval_time: 30m, exp_samples: [] }

  - name: all nodes are down
    interval: 1m
    input_series:
      - { series: 'up{job="lockd", instance="n1", pod="lockd-1"}', values: "1+0x19 0+0x200" }
      - { series: 'up{job="lockd", instance="n2", pod="lockd-2"}', values: "1+0x19 0+0x200" }
      - { series: 'lockd_node_leading{cell="a", node="1"}', values: "1+0x19 stale" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 19m, exp_samples: [] }
      - &cell-down
        expr: 'count by (alertname) (ALERTS{alertstate="firing", severity="critical"})'
        eval_time: 22m
        exp_samples: [{ labels: '{alertname="LockdCellDown"}', value: 1 }]
      - { <<: *cell-down, eval_time: 200m }

  - name: one of two cells is down
    interval: 1m
    input_series:
      - { series: 'up{job="lockd", instance="a1"}', values: "1+0x19 0+0x40" }
      - { series: 'up{job="lockd", instance="b1"}', values: "1+0x60" }
      - { series: 'lockd_node_leading{cell="a", node="1"}', values: "1+0x19 stale" }
      - { series: 'lockd_node_leading{cell="b", node="1"}', values: "1+0x60" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 19m, exp_samples: [] }
      - *cell-down

  - name: all pods are gone
    interval: 1m
    input_series:
      - { series: 'up{job="lockd", instance="n1"}', values: "1+0x19 stale" }
      - { series: 'up{job="lockd-gateway", instance="g1"}', values: "1+0x19 stale" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 19m, exp_samples: [] }
      - expr: 'count by (alertname) (ALERTS{alertstate="firing", severity="critical"})'
        eval_time: 23m
        exp_samples:
          - { labels: '{alertname="LockdCellAbsent"}', value: 1 }
          - { labels: '{alertname="LockdGatewaysAbsent"}', value: 1 }

  # 3 days and 20 minutes after the beginning.
  - name: certificates are about to expire
    interval: 1m
    input_series:
      - { series: 'up{job="lockd", instance="n1"}', values: "1+0x60" }
      - series: 'lockd_node_certificate_expiry_timestamp_seconds{instance="node"}'
        values: "260400+0x60"
      - series: 'lockd_gateway_certificate_expiry_timestamp_seconds{instance="gateway"}'
        values: "260400+0x60"
      - series: 'lockd_agent_certificate_expiry_timestamp_seconds{instance="agent"}'
        values: "260400+0x60"
    promql_expr_test:
      - { expr: 'ALERTS{severity="critical"}', eval_time: 19m, exp_samples: [] }
      - expr: 'count by (alertname) (ALERTS{alertstate="firing", severity="critical"})'
        eval_time: 21m
        exp_samples: [{ labels: '{alertname="LockdCertificateExpiresSoon"}', value: 3 }]

  # In minute 20, a day's certificate has 72 minutes left, and a decade's has 14 days.
  - name: a server's certificate alerts in the last twentieth of its lifetime, or 14 days
    interval: 1m
    input_series:
      - { series: 'up{job="lockd", instance="n1"}', values: "1+0x60" }
      - series: 'lockd_gateway_upstream_certificate_start_timestamp_seconds{server="day"}'
        values: "-80880+0x60"
      - series: 'lockd_gateway_upstream_certificate_expiry_timestamp_seconds{server="day"}'
        values: "5520+0x60"
      - series: 'lockd_gateway_upstream_certificate_start_timestamp_seconds{server="decade"}'
        values: "-314149200+0x60"
      - series: 'lockd_gateway_upstream_certificate_expiry_timestamp_seconds{server="decade"}'
        values: "1210800+0x60"
      - series: 'lockd_gateway_upstream_certificate_start_timestamp_seconds{server="fresh"}'
        values: "0+0x60"
      - series: 'lockd_gateway_upstream_certificate_expiry_timestamp_seconds{server="fresh"}'
        values: "86400+0x60"
    promql_expr_test:
      - { expr: 'ALERTS{server!=""}', eval_time: 19m, exp_samples: [] }
      - expr: 'count by (alertname, server) (ALERTS{alertstate="firing", server!=""})'
        eval_time: 21m
        exp_samples:
          - { labels: '{alertname="LockdServerCertificateExpires", server="day"}', value: 1 }
          - { labels: '{alertname="LockdServerCertificateExpires", server="decade"}', value: 1 }

  - name: each trouble names its job, until a good run in minute 30
    interval: 1m
    input_series:
      - &up { series: 'up{job="lockd"}', values: "1+0x110" }
      - { series: 'lockd_node_jobs_listed{cell="a", node="1"}', values: "1+0x40" }
      - { series: 'lockd_node_applied_entries_total{cell="a", node="1"}', values: "1+1x40" }
      - series: 'lockd_node_job_trouble{cell="a", node="1", lock="a", reason="failed"}'
        values: "_x20 1+0x9 stale"
      - series: 'lockd_node_job_trouble{cell="a", node="1", lock="b", reason="timed_out"}'
        values: "_x20 1+0x9 stale"
      - series: 'lockd_node_job_trouble{cell="a", node="1", lock="c", reason="lost"}'
        values: "_x20 1+0x9 stale"
      - series: 'lockd_node_job_trouble{cell="a", node="1", lock="d", reason="login_unused"}'
        values: "_x20 1+0x9 stale"
      - series: 'lockd_node_job_start_timestamp_seconds{cell="a", node="1", lock="a"}'
        values: "480+0x29 1800+0x10"
      - series: 'lockd_node_job_overdue_after_seconds{cell="a", node="1", lock="a"}'
        values: "660+0x40"
    promql_expr_test:
      - expr: 'count by (alertname, lock) (ALERTS{alertstate="firing"})'
        eval_time: 19m
        exp_samples: []
      - expr: 'count by (alertname, lock) (ALERTS{alertstate="firing"})'
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="LockdJobFailed", lock="a"}', value: 1 }
          - { labels: '{alertname="LockdJobTimedOut", lock="b"}', value: 1 }
          - { labels: '{alertname="LockdJobLost", lock="c"}', value: 1 }
          - { labels: '{alertname="LockdJobLoginUnused", lock="d"}', value: 1 }
          - { labels: '{alertname="LockdJobOverdue", lock="a"}', value: 1 }
      - expr: 'count by (alertname, lock) (ALERTS{alertstate="firing"})'
        eval_time: 30m
        exp_samples: []

  - name: a run that is dated in the future does not switch the overdue alert off
    interval: 1m
    input_series:
      - *up
      - { series: 'lockd_node_jobs_listed{cell="a", node="1"}', values: "1+0x5" }
      - { series: 'lockd_node_applied_entries_total{cell="a", node="1"}', values: "1+1x5" }
      - series: 'lockd_node_job_start_timestamp_seconds{cell="a", node="1", lock="a"}'
        values: "86400+0x5"
    promql_expr_test:
      - expr: 'count by (alertname, lock) (ALERTS{alertstate="firing"})'
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="LockdJobOverdue", lock="a"}', value: 1 }

  - name: an alert fires in each minute, although no leader is scraped from minute 10 to 29
    interval: 1m
    input_series:
      - *up
      - { series: 'lockd_node_jobs_listed{cell="a", node="1"}', values: "1+0x9 stale" }
      - { series: 'lockd_node_applied_entries_total{cell="a", node="1"}', values: "1+0x9 stale" }
      - series: 'lockd_node_job_trouble{cell="a", node="1", lock="bad", reason="failed"}'
        values: "1+0x9 stale"
      - series: 'lockd_node_job_start_timestamp_seconds{cell="a", node="1", lock="good"}'
        values: "0+60x9 stale"
      - series: 'lockd_node_job_overdue_after_seconds{cell="a", node="1", lock="good"}'
        values: "660+0x9 stale"
      - { series: 'lockd_node_jobs_listed{cell="a", node="2"}', values: "0+0x29 1+0x10 stale" }
      - { series: 'lockd_node_applied_entries_total{cell="a", node="2"}', values: "2+0x40 stale" }
      - series: 'lockd_node_job_trouble{cell="a", node="2", lock="bad", reason="failed"}'
        values: "_x30 1+0x10 stale"
    promql_expr_test:
      - expr: 'sum by (alertname, lock) (count_over_time(ALERTS{alertstate="firing"}[3h]))'
        eval_time: 90m
        exp_samples:
          - { labels: '{alertname="LockdJobFailed", lock="bad"}', value: 91 }
      # The whole cell was retired in minute 41.
      - expr: 'count by (alertname, lock) (ALERTS{alertstate="firing"})'
        eval_time: 102m
        exp_samples: []

  - name: a leader that is replaced in minute 10 neither keeps nor raises an alert
    interval: 1m
    input_series:
      - *up
      - { series: 'lockd_node_jobs_listed{cell="a", node="1"}', values: "1+0x40" }
      - { series: 'lockd_node_applied_entries_total{cell="a", node="1"}', values: "5+0x40" }
      - series: 'lockd_node_job_trouble{cell="a", node="1", lock="bad", reason="failed"}'
        values: "1+0x40"
      - series: 'lockd_node_job_start_timestamp_seconds{cell="a", node="1", lock="good"}'
        values: "0+0x40"
      - series: 'lockd_node_job_overdue_after_seconds{cell="a", node="1", lock="good"}'
        values: "660+0x40"
      - { series: 'lockd_node_jobs_listed{cell="a", node="2"}', values: "0+0x9 1+0x30" }
      - { series: 'lockd_node_applied_entries_total{cell="a", node="2"}', values: "5+0x9 6+0x30" }
      - { series: 'lockd_node_jobs_listed{cell="b", node="1"}', values: "1+0x40" }
      - { series: 'lockd_node_applied_entries_total{cell="b", node="1"}', values: "900+0x40" }
    promql_expr_test:
      - expr: 'sum by (alertname, lock) (count_over_time(ALERTS{alertstate="firing"}[3h]))'
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="LockdJobFailed", lock="bad"}', value: 10 }

  - name: a run hangs on a Friday, beside one that ends within the margin
    interval: 1m
    input_series:
      - *up
      - &listed { series: 'lockd_node_jobs_listed{cell="a", node="1"}', values: "1+0x40" }
      - &log { series: 'lockd_node_applied_entries_total{cell="a", node="1"}', values: "1+1x40" }
      - series: 'lockd_node_job_overlong_timestamp_seconds{cell="a", node="1", lock="a", host="x"}'
        values: "1500+0x29 stale"
      - series: 'lockd_node_job_overlong_timestamp_seconds{cell="a", node="1", lock="b", host="y"}'
        values: "1500+0x24 stale"
    promql_expr_test:
      - expr: 'sum by (alertname, lock) (count_over_time(ALERTS{alertstate="firing"}[3h]))'
        eval_time: 40m
        exp_samples: [{ labels: '{alertname="LockdJobOverlong", lock="a"}', value: 4 }]
    alert_rule_test:
      - alertname: LockdJobOverlong
        eval_time: 26m
        exp_alerts:
          - exp_labels: { cell: a, lock: a, reason: overlong, severity: warning }
            exp_annotations:
              runbook_url: docs/operate/monitoring.md#jobs
              summary: Job a may be hung on x
              description: >-
                Its run has outlasted the interval of its --cron or --every, and no other can start.
                `lockd who a` shows the process. --at-most ends such runs.

  - name: a failure on a second host changes only the summary, which outlasts the record
    interval: 1m
    input_series:
      - *up
      - *listed
      - *log
      - series: 'lockd_node_job_start_timestamp_seconds{cell="a", node="1", lock="a\"b"}'
        values: "0+60x40"
      - series: >-
          lockd_node_job_bad_run_timestamp_seconds{cell="a", node="1", lock="a\"b",
          reason="failed", host="x"}
        values: "0+0x4 stale"
      - series: >-
          lockd_node_job_bad_run_timestamp_seconds{cell="a", node="1", lock="a\"b",
          reason="failed", host="y"}
        values: "_x5 300+0x8 stale"
    promql_expr_test:
      - expr: 'max(count_over_time(ALERTS{alertstate="firing"}[3h]))'
        eval_time: 40m
        exp_samples: [{ labels: "{}", value: 21 }]
    alert_rule_test:
      - alertname: LockdJobFailed
        eval_time: 20m
        exp_alerts:
          - exp_labels: { cell: a, lock: a"b, reason: failed, severity: warning }
            exp_annotations:
              runbook_url: docs/operate/monitoring.md#jobs
              summary: Job a"b has failed on y
              description: >-
                `lockd runs a"b` shows the exit code. The job's output is on its host.

  - name: neither a forgotten job nor a date in the future keeps a bad run's alert
    interval: 1m
    input_series:
      - *up
      - *listed
      - *log
      - series: 'lockd_node_job_start_timestamp_seconds{cell="a", node="1", lock="a"}'
        values: "0+0x2 stale"
      - series: 'lockd_node_job_bad_run_timestamp_seconds{cell="a", lock="a", reason="lost"}'
        values: "0+0x2 stale"
      - series: 'lockd_node_job_start_timestamp_seconds{cell="a", node="1", lock="b"}'
        values: "0+0x20"
      - series: 'lockd_node_job_bad_run_timestamp_seconds{cell="a", lock="b", reason="lost"}'
        values: "86400+0x20"
    promql_expr_test:
      - expr: 'sum by (alertname, lock) (count_over_time(ALERTS{alertstate="firing"}[3h]))'
        eval_time: 20m
        exp_samples: [{ labels: '{alertname="LockdJobLost", lock="a"}', value: 3 }]

  - name: the table of jobs fills up
    interval: 1m
    input_series:
      - *up
      - { series: 'lockd_node_jobs{cell="a", node="1"}', values: "8999 9000 10000 8999" }
    promql_expr_test:
      - expr: 'sum by (alertname) (count_over_time(ALERTS{alertstate="firing"}[3h]))'
        eval_time: 3m
        exp_samples: [{ labels: '{alertname="LockdJobTableNearlyFull"}', value: 2 }]

  - name: a leader stops listing its jobs
    interval: 1m
    input_series:
      - *up
      - { series: 'lockd_node_jobs_listed{cell="a", node="1"}', values: "1+0x19 0+0x20" }
      - { series: 'lockd_node_jobs{cell="a", node="1"}', values: "3+0x40" }
      - { series: 'lockd_node_leading{cell="a", node="1"}', values: "1+0x40" }
    promql_expr_test:
      - expr: 'count by (alertname, lock) (ALERTS{alertstate="firing"})'
        eval_time: 24m
        exp_samples: []
      - expr: 'count by (alertname, lock) (ALERTS{alertstate="firing"})'
        eval_time: 25m
        exp_samples:
          - { labels: '{alertname="LockdJobsUnlisted"}', value: 1 }

  - name: locks expire under a plain holder and under a job's run
    interval: 1m
    input_series:
      - *up
      - series: 'lockd_node_recently_expired{cell="a", node="1", lock="plain"}'
        values: "_x20 1 stale"
      - { series: 'lockd_node_jobs{cell="b", node="1"}', values: "1+0x21 stale" }
      - series: 'lockd_node_losses_total{cell="b", node="1", reason="expired"}'
        values: "0+0x19 1 1 stale"
    promql_expr_test:
      - expr: 'count by (alertname, lock) (ALERTS{alertstate="firing"})'
        eval_time: 19m
        exp_samples: []
      - expr: 'count by (alertname, lock) (ALERTS{alertstate="firing"})'
        eval_time: 28m
        exp_samples:
          - { labels: '{alertname="LockdLockExpired", lock="plain"}', value: 1 }
      - expr: 'count by (alertname, lock) (ALERTS{alertstate="firing"})'
        eval_time: 40m
        exp_samples: []

  - name: a stale holder's alert names its lock, and an idle connection has none
    interval: 1m
    input_series:
      - *up
      - series: 'lockd_gateway_recently_stale{instance="a", locks="other", lock="nightly"}'
        values: "_x20 1 1 stale"
      - series: 'lockd_gateway_ended_holders_total{instance="a", locks="other"}'
        values: "0+0x19 1+0x20"
      - series: 'lockd_gateway_idle_holders_total{instance="b", locks="other"}'
        values: "0+1x40"
    promql_expr_test:
      - expr: 'count by (alertname, lock) (count_over_time(ALERTS[1h]))'
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="LockdStaleWritesRefused", lock="nightly"}', value: 1 }
      - expr: 'count by (alertname, lock) (ALERTS{alertstate="firing"})'
        eval_time: 30m
        exp_samples: []
