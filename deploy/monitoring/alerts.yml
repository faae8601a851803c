# Alerts for cells, gateways and agents: name this file in `rule_files` of prometheus.yml.
# The jobs must be called `lockd`, `lockd-gateway` and `lockd-agent`. Each `runbook_url` is relative
# to the source tree, or to /usr/share/doc/lockd: put the address of your copy in front.
groups:
  - name: lockd
    rules:
      - alert: LockdNoLeader
        expr: max by (cell) (lockd_node_leading) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          runbook_url: docs/operate/cell.md#the-cell-has-no-leader
          summary: Cell {{ $labels.cell }} has no leader, so it grants and renews nothing
          description: >-
            Too few of its nodes run and answer each other in time. `lockd status` and the nodes'
            logs say why.
      - alert: LockdCellDown
        expr: >-
          max without (instance, pod) (up{job="lockd"}) == 0
          or
          (max by (cell) (max_over_time(lockd_node_leading[1h]))
          unless max by (cell) (lockd_node_leading)
          and on () max(up{job="lockd"}) == 1)
        for: 1m
        labels:
          severity: critical
        annotations:
          runbook_url: docs/operate/cell.md#a-node-has-ended
          summary: No node of a cell answers, so no lock is granted or renewed
          description: Start the nodes again. Their exit codes say why they ended.
      - alert: LockdCellAbsent
        expr: absent(up{job="lockd"})
        for: 2m
        labels:
          severity: critical
        annotations:
          runbook_url: docs/operate/monitoring.md#alerts
          summary: Prometheus knows no node of any cell
          description: The pods or machines are gone, or the job is not called `lockd`.
      - alert: LockdNodeDown
        expr: up{job="lockd"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/operate/cell.md#a-node-has-ended
          summary: The node at {{ $labels.instance }} does not answer
          description: >-
            Its exit code says why it ended and whether it may be started again: docs/operate/cell.md.
      - alert: LockdNodeSilent
        expr: max by (cell, peer) (lockd_node_peer_silence_seconds) > 10
        for: 1m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/operate/cell.md#check-the-cell
          summary: The leader of cell {{ $labels.cell }} does not hear node {{ $labels.peer }}
          description: The cell has one node less to lose until it is back, or replaced.
      - alert: LockdNodeBehind
        expr: lockd_node_missing_entries > 1000
        for: 10m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/operate/cell.md#the-disk-is-full-or-slow
          summary: Node {{ $labels.node }} of cell {{ $labels.cell }} does not catch up
          description: It lacks {{ $value }} entries. Its disk or its network is slower than the others'.
      - alert: LockdDiskSlow
        expr: >-
          histogram_quantile(0.99,
          sum by (cell, node, le) (rate(lockd_node_log_write_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/operate/cell.md#the-disk-is-full-or-slow
          summary: >-
            The disk of node {{ $labels.node }} takes {{ $value | humanizeDuration }} for a write of
            the log
          description: Every grant waits for such writes at a majority of the nodes.
      - alert: LockdDiskDamaged
        expr: increase(lockd_node_damages_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          runbook_url: docs/operate/cell.md#a-file-is-damaged
          summary: Node {{ $labels.node }} of cell {{ $labels.cell }} found damage on its disk
          description: The node repairs it from its peers. If it happens again, replace the node.
      - alert: LockdManyElections
        expr: max by (cell) (increase(lockd_node_elections_total[15m])) > 5
        labels:
          severity: warning
        annotations:
          runbook_url: docs/operate/cell.md#the-disk-is-full-or-slow
          summary: Cell {{ $labels.cell }} keeps changing its leader
          description: Look for slow disks, overloaded machines, and a network that loses packets.
      - alert: LockdQuotaNearlyReached
        expr: max by (cell, quota, identity) (lockd_node_quota_usage_ratio) > 0.8
        for: 1m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/operate/monitoring.md#a-quota-is-nearly-reached
          summary: >-
            {{ $value | humanizePercentage }} of {{ $labels.quota }} is used, above all by identity
            {{ $labels.identity }}
          description: >-
            A program may be leaking locks or clients. `lockd sessions` shows its host. At the
            quota, its further requests or connections are refused.
      - alert: LockdLockExpired
        expr: max by (cell, lock) (max_over_time(lockd_node_recently_expired[10m]))
        labels:
          severity: warning
        annotations:
          runbook_url: docs/operate/monitoring.md#alerts
          summary: Lock {{ $labels.lock }} has expired
          description: >-
            Its holder crashed, froze or was cut off, so its work may be unfinished. The leader's
            log names the program and its address.
  - name: lockd-jobs
    rules:
      # The jobs in trouble, according to the leader with the longest log: its predecessor's last
      # scrape may still be visible. While no leader lists the jobs, the rule repeats its own last
      # result, until an hour after the cell's last node has gone. Do not split the expression,
      # because two rules could see different scrapes.
      #
      # A bad run counts for 15 minutes after the next start, unless its job is forgotten. That
      # needs earlier scrapes too, because the record of a frequent job drops the run sooner.
      # A run of the latest tick counts only as long as `job_trouble` does, because another attempt
      # may still finish that tick.
      - record: lock:lockd_job_trouble:current
        expr: |-
          group by (cell, lock, reason) (
            (
              lockd_node_job_trouble
              or label_replace(
                time() - lockd_node_job_start_timestamp_seconds
                  > lockd_node_job_overdue_after_seconds
                or lockd_node_job_start_timestamp_seconds - time() > 600,
                "reason", "overdue", "", "")
              or label_replace(
                lockd_node_job_overlong_timestamp_seconds < time(), "reason", "overlong", "", "")
            )
            and on (cell, node)
            topk by (cell) (1, lockd_node_applied_entries_total and lockd_node_jobs_listed == 1)
          )
          or group by (cell, lock, reason) (
            abs(time() - last_over_time(
              lockd_node_job_bad_run_timestamp_seconds{reason!="login_unused", tick!="latest"}[15m]
            )) <= 15 * 60
            and on (cell, lock) lockd_node_job_start_timestamp_seconds
          )
          or (
            lock:lockd_job_trouble:current
            unless on (cell) lockd_node_jobs_listed == 1
            and on (cell) max_over_time(lockd_node_jobs_listed[1h])
          )
      # The host of each trouble's latest run, for the summaries. As a label of an alert, the host
      # would restart that alert whenever it changes.
      - record: lock:lockd_job_trouble:host
        expr: |-
          (
            topk by (cell, lock, reason) (1, max by (cell, lock, reason, host) (
              lockd_node_job_bad_run_timestamp_seconds
              or label_replace(
                lockd_node_job_overlong_timestamp_seconds, "reason", "overlong", "", "")
            ))
            or on (cell, lock, reason) topk by (cell, lock, reason) (1, lock:lockd_job_trouble:host)
          )
          and on (cell, lock, reason) lock:lockd_job_trouble:current
      - alert: LockdJobFailed
        expr: lock:lockd_job_trouble:current{reason="failed"}
        labels:
          severity: warning
        annotations:
          runbook_url: docs/operate/monitoring.md#jobs
          summary: >-
            Job {{ $labels.lock }} has failed
            {{- range printf "lock:lockd_job_trouble:host{cell=%q,lock=%q,reason=%q}"
            $labels.cell $labels.lock $labels.reason | query }} on {{ .Labels.host }}{{ end }}
          description: >-
            `lockd runs {{ $labels.lock }}` shows the exit code. The job's output is on its host.
      - alert: LockdJobTimedOut
        expr: lock:lockd_job_trouble:current{reason="timed_out"}
        labels:
          severity: warning
        annotations:
          runbook_url: docs/operate/monitoring.md#jobs
          summary: >-
            Job {{ $labels.lock }} was ended for exceeding --at-most
            {{- range printf "lock:lockd_job_trouble:host{cell=%q,lock=%q,reason=%q}"
            $labels.cell $labels.lock $labels.reason | query }} on {{ .Labels.host }}{{ end }}
          description: >-
            `lockd runs {{ $labels.lock }}` shows the host, and how long earlier runs took.
      - alert: LockdJobLost
        expr: lock:lockd_job_trouble:current{reason="lost"}
        labels:
          severity: warning
        annotations:
          runbook_url: docs/operate/monitoring.md#jobs
          summary: >-
            Job {{ $labels.lock }} lost its lock before it finished
            {{- range printf "lock:lockd_job_trouble:host{cell=%q,lock=%q,reason=%q}"
            $labels.cell $labels.lock $labels.reason | query }} on {{ .Labels.host }}{{ end }}
          description: >-
            It was killed, frozen or cut off, or an operator broke its lock.
            `lockd runs {{ $labels.lock }}` shows the host.
      - alert: LockdJobLoginUnused
        expr: lock:lockd_job_trouble:current{reason="login_unused"}
        labels:
          severity: warning
        annotations:
          runbook_url: docs/operate/monitoring.md#jobs
          summary: >-
            Job {{ $labels.lock }} did not use its fenced login
            {{- range printf "lock:lockd_job_trouble:host{cell=%q,lock=%q,reason=%q}"
            $labels.cell $labels.lock $labels.reason | query }} on {{ .Labels.host }}{{ end }}
          description: >-
            Its writes were probably not fenced. Look for a sourced .env file, cached settings or
            a variable that is expanded too early.
      - alert: LockdJobOverdue
        expr: lock:lockd_job_trouble:current{reason="overdue"}
        labels:
          severity: warning
        annotations:
          runbook_url: docs/operate/monitoring.md#jobs
          summary: Job {{ $labels.lock }} is overdue
          description: >-
            Its scheduler has not started it, its lock is still held, or a wrong clock has dated
            its last run in the future. Or its --cron, --timezone or --every does not match the
            scheduler.
            `lockd runs {{ $labels.lock }}` shows the last run.
      - alert: LockdJobOverlong
        expr: lock:lockd_job_trouble:current{reason="overlong"}
        labels:
          severity: warning
        annotations:
          runbook_url: docs/operate/monitoring.md#jobs
          summary: >-
            Job {{ $labels.lock }} may be hung
            {{- range printf "lock:lockd_job_trouble:host{cell=%q,lock=%q,reason=%q}"
            $labels.cell $labels.lock $labels.reason | query }} on {{ .Labels.host }}{{ end }}
          description: >-
            Its run has outlasted the interval of its --cron or --every, and no other can start.
            `lockd who {{ $labels.lock }}` shows the process. --at-most ends such runs.
      - alert: LockdJobTableNearlyFull
        expr: max by (cell) (lockd_node_jobs) >= 0.9 * 10000
        labels:
          severity: warning
        annotations:
          runbook_url: docs/operate/monitoring.md#jobs
          summary: Cell {{ $labels.cell }} has {{ $value }} of at most 10000 jobs on record
          description: >-
            At the limit, no job with a new name runs. Remove retired jobs with
            `lockd runs NAME --forget`, and keep dates and ids out of the jobs' names.
      - alert: LockdJobsUnlisted
        expr: >-
          max by (cell) (lockd_node_jobs_listed) == 0
          and max by (cell) (lockd_node_jobs * lockd_node_leading) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/operate/monitoring.md#jobs
          summary: The leader of cell {{ $labels.cell }} is too busy to export its jobs
          description: The jobs' alerts are outdated. Use `lockd runs`, and reduce the node's load.
  - name: lockd-gateway
    rules:
      - alert: LockdGatewayDown
        expr: up{job="lockd-gateway"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          runbook_url: docs/operate/monitoring.md#alerts
          summary: The gateway at {{ $labels.instance }} does not answer
          description: Its clients cannot reach the database. The last line of its log says why.
      - alert: LockdGatewaysAbsent
        expr: >-
          max by (job) (max_over_time(up{job="lockd-gateway"}[1d]))
          unless on (job) up{job="lockd-gateway"}
        for: 2m
        labels:
          severity: critical
        annotations:
          runbook_url: docs/operate/monitoring.md#alerts
          summary: All gateways have disappeared from Prometheus
          description: Their pods or machines are gone.
      - alert: LockdGatewayNotReady
        expr: lockd_gateway_server_up == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          runbook_url: docs/operate/monitoring.md#alerts
          summary: The gateway at {{ $labels.instance }} cannot use its database
          description: It lets no writes through. Its /readyz has the reason.
      - alert: LockdPrimaryUnconfirmed
        expr: lockd_gateway_primary_unconfirmed == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          runbook_url: docs/operate/monitoring.md#alerts
          summary: The database behind {{ $labels.instance }} is too slow for holders, or read-only
          description: >-
            The gateway cannot rule out a failover, so holders wait or get FN004. Its /readyz has
            the reason.
      - alert: LockdGatewayWithoutCell
        expr: lockd_gateway_cell_up == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          runbook_url: docs/operate/monitoring.md#alerts
          summary: The gateway at {{ $labels.instance }} cannot use its lock service
          description: >-
            It refuses new fenced logins, and after a restart of the database all new holders. Its
            /readyz has the reason.
      - alert: LockdFenceOpen
        expr: lockd_gateway_fence_open == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          runbook_url: docs/operate/monitoring.md#alerts
          summary: The fence does not hold behind the gateway at {{ $labels.instance }}
          description: A stale holder could write. Run `gateway check`, then `gateway install`.
      - alert: LockdFenceUnchecked
        expr: lockd_gateway_fence_unchecked == 1 unless lockd_gateway_server_up == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          runbook_url: docs/operate/monitoring.md#alerts
          summary: The gateway at {{ $labels.instance }} cannot finish its check of the fence
          description: It would not notice a table without its guard. Its log has the reason.
      - alert: LockdFenceProblem
        expr: lockd_gateway_problems > 0 unless lockd_gateway_fence_open == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/operate/monitoring.md#alerts
          summary: The gateway at {{ $labels.instance }} has found a problem with the fence
          description: Run `gateway check`.
      - alert: LockdGatewayFull
        expr: >-
          lockd_gateway_connections >= lockd_gateway_connections_max
          or increase(lockd_gateway_connection_limit_reached_total[2m]) > 0
        for: 3m
        labels:
          severity: critical
        annotations:
          runbook_url: docs/operate/monitoring.md#alerts
          summary: The gateway at {{ $labels.instance }} is at its connection limit
          description: >-
            New clients wait. Raise `connections` and the limit on open files, or shrink the pools.
      - alert: LockdGatewayRefusesHolders
        expr: sum by (instance) (rate(lockd_gateway_refusals_total{code="FN004"}[2m])) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          runbook_url: docs/operate/availability.md#the-exceptions
          summary: The gateway at {{ $labels.instance }} keeps refusing valid tickets with FN004
          description: Its log has the reason for each refusal.
      # The counters serve refusals whose lock is unknown.
      - alert: LockdStaleWritesRefused
        expr: >-
          max by (instance, locks, lock) (max_over_time(lockd_gateway_recently_stale[5m]))
          or on (instance, locks)
          (sum by (instance, locks) (increase(lockd_gateway_refusals_total{code="FN001"}[5m])) > 0
          or sum by (instance, locks) (increase(lockd_gateway_ended_holders_total[5m])) > 0)
        labels:
          severity: warning
        annotations:
          runbook_url: docs/operate/monitoring.md#alerts
          summary: >-
            The gateway at {{ $labels.instance }} fenced out a stale holder
            {{ with $labels.lock }}of {{ . }}{{ else }}(locks {{ $labels.locks }}){{ end }}
          description: The data is safe. `gateway refusals` names the lock, its token and the holder.
  - name: lockd-agent
    rules:
      - alert: LockdAgentNotReady
        expr: lockd_agent_cell_up == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/operate/monitoring.md#alerts
          summary: The agent at {{ $labels.instance }} cannot reach its cell
          description: The programs of its machine get no locks.
      - alert: LockdAgentDown
        expr: up{job="lockd-agent"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          runbook_url: docs/operate/monitoring.md#alerts
          summary: The agent at {{ $labels.instance }} does not answer
          description: The programs of its machine get no locks.
  - name: lockd-certificates
    rules:
      - alert: LockdCertificateExpires
        expr: >-
          lockd_node_certificate_expiry_timestamp_seconds - time() < 14 * 86400
          or lockd_gateway_certificate_expiry_timestamp_seconds - time() < 14 * 86400
          or lockd_agent_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels:
          severity: warning
        annotations:
          runbook_url: docs/operate/credentials.md#renew-certificates
          summary: >-
            The {{ $labels.certificate }} certificate at {{ $labels.instance }} expires in {{ $value
            | humanizeDuration }}
          description: Put a renewed one in its place. The program reloads it by itself.
      - alert: LockdCertificateExpiresSoon
        expr: >-
          lockd_node_certificate_expiry_timestamp_seconds - time() < 3 * 86400
          or lockd_gateway_certificate_expiry_timestamp_seconds - time() < 3 * 86400
          or lockd_agent_certificate_expiry_timestamp_seconds - time() < 3 * 86400
        labels:
          severity: critical
        annotations:
          runbook_url: docs/operate/credentials.md#renew-certificates
          summary: >-
            The {{ $labels.certificate }} certificate at {{ $labels.instance }} expires in {{ $value
            | humanizeDuration }}
          description: New connections will be refused from then on. Renew it now.
      # A short-lived certificate is usually renewed before the last twentieth of its lifetime.
      - alert: LockdServerCertificateExpires
        expr: >-
          lockd_gateway_upstream_certificate_expiry_timestamp_seconds - time() < clamp_max(
          (lockd_gateway_upstream_certificate_expiry_timestamp_seconds
          - lockd_gateway_upstream_certificate_start_timestamp_seconds) / 20, 14 * 86400)
        labels:
          severity: warning
        annotations:
          runbook_url: docs/operate/monitoring.md#certificates
          summary: >-
            A certificate in the chain of {{ $labels.server }} expires in {{ $value |
            humanizeDuration }}
          description: >-
            The gateway at {{ $labels.instance }} verifies that chain. `gateway check` there names
            the certificate.
