# A fenced job in your own image. Set the two images, the job's user and its command.
# docs/operate/kubernetes.md creates the secret `nightly`.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: nightly
spec:
  schedule: "0 3 * * *"
  timeZone: Etc/UTC
  # lockd prevents overlapping runs and reports them. `Forbid` would skip a run in silence.
  concurrencyPolicy: Allow
  jobTemplate:
    spec:
      # No retries. A retry can find a dead run still in progress, and exit with 0, which
      # hides the failure.
      backoffLimit: 0
      template:
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 1000
            seccompProfile: { type: RuntimeDefault }
          initContainers:
            # The static program needs no library and no shell in the job's image.
            - name: lockd
              image: registry.example/lockd:0.11.0
              command: [cp, /usr/bin/lockd-static, /opt/lockd/lockd]
              securityContext:
                allowPrivilegeEscalation: false
                capabilities: { drop: [ALL] }
              volumeMounts:
                - { name: lockd, mountPath: /opt/lockd }
          containers:
            - name: nightly
              image: registry.example/nightly:1
              command: [/opt/lockd/lockd, once, nightly, --cron, "0 3 * * *", --timezone, Etc/UTC,
                        --at-most, 2h, --login, DATABASE_URL, --, /app/nightly]
              env:
                - name: LOCKD_IDENTITY
                  valueFrom: { secretKeyRef: { name: nightly, key: identity } }
                - name: DATABASE_URL
                  valueFrom: { secretKeyRef: { name: nightly, key: url } }
              terminationMessagePolicy: FallbackToLogsOnError
              securityContext:
                allowPrivilegeEscalation: false
                capabilities: { drop: [ALL] }
              volumeMounts:
                - { name: lockd, mountPath: /opt/lockd, readOnly: true }
                - { name: gateway, mountPath: /etc/gateway, readOnly: true }
          volumes:
            - { name: lockd, emptyDir: {} }
            - name: gateway
              secret: { secretName: nightly, items: [{ key: gateway.pem, path: gateway.pem }] }
