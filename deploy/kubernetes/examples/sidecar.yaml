# The job of cronjob.yaml with a gateway of its own, which no rollout of the shared gateways stops.
# Needs Kubernetes 1.29 or later. Set the three images, the job's user and its command.
# docs/operate/kubernetes.md creates the secrets `nightly` and `lockd-gateway`.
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
            fsGroup: 7400
            seccompProfile: { type: RuntimeDefault }
          # In this pod the service's name leads to the sidecar, so the job keeps its URL, and the
          # gateway its certificate.
          hostAliases:
            - { ip: 127.0.0.1, hostnames: [lockd-gateway] }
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
            - name: gateway
              image: registry.example/lockd:0.11.0
              command: [gateway, serve, --config, /etc/lockd/gateway.toml]
              # This makes it a sidecar: it starts before the job, and stops after the job has ended.
              restartPolicy: Always
              startupProbe:
                httpGet: { path: /readyz, port: 9464 }
                periodSeconds: 2
                failureThreshold: 900
              terminationMessagePolicy: FallbackToLogsOnError
              securityContext:
                runAsUser: 7400
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: { drop: [ALL] }
              volumeMounts:
                - { name: config, mountPath: /etc/lockd, readOnly: true }
                - { name: tmp, mountPath: /tmp }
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
            - name: config
              projected:
                defaultMode: 0440
                sources:
                  - secret: { name: lockd-gateway }
                  # This secret exists only with cert-manager.
                  - secret:
                      name: lockd-gateway-tls
                      optional: true
                      items: [{ key: tls.crt, path: cert.pem }, { key: tls.key, path: key.pem }]
            - { name: tmp, emptyDir: {} }
