{{- if .Values.gateway.enabled -}}
{{- $name := printf "%s-gateway" .Release.Name -}}
{{- /* `--reuse-values` keeps the defaults of an earlier chart, which lack this value. */ -}}
{{- $drain := int (.Values.gateway.drainSeconds | default 15) -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: { app: {{ $name }} }
spec:
  selector: { app: {{ $name }} }
  ports:
    - { name: database, port: {{ .Values.gateway.port }} }
    {{- if .Values.serviceMonitor.enabled }}
    - { name: metrics, port: {{ .Values.gateway.metricsPort }} }
    {{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
spec:
  replicas: {{ .Values.gateway.replicas }}
  selector: { matchLabels: { app: {{ $name }} } }
  template:
    metadata:
      labels: { app: {{ $name }} }
      {{- with include "lockd.annotations" (list . .Values.gateway) }}{{ nindent 6 . }}{{ end }}
    spec:
      {{- include "lockd.pod" (list . .Values.gateway) | nindent 6 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app: {{ $name }} } }
      # Longer than the timeout of `gateway drain` plus `drain_timeout`.
      terminationGracePeriodSeconds: {{ add $drain 15 }}
      containers:
        - name: gateway
          {{- include "lockd.container" . | nindent 10 }}
          command: [gateway, serve, --config, /etc/lockd/gateway.toml]
          terminationMessagePolicy: FallbackToLogsOnError
          ports:
            - { name: database, containerPort: {{ .Values.gateway.port }} }
            - { name: metrics, containerPort: {{ .Values.gateway.metricsPort }} }
          # A gateway listens only after its first check of the fence, which can take minutes.
          startupProbe:
            httpGet: { path: /healthz, port: metrics }
            periodSeconds: 2
            failureThreshold: 900
            terminationGracePeriodSeconds: 30
          # A stalled database fails this probe on all gateways at once. They stay in the service for
          # ten minutes, which is how long a login waits for the database by default.
          readinessProbe:
            httpGet: { path: /readyz, port: metrics }
            periodSeconds: 10
            failureThreshold: 60
          livenessProbe:
            httpGet: { path: /healthz, port: metrics }
            failureThreshold: 6
            # A hung gateway cannot drain, so its restart must not wait for the pod's grace period.
            terminationGracePeriodSeconds: 30
          lifecycle:
            preStop:
              exec:
                command: [gateway, drain, --config, /etc/lockd/gateway.toml, --timeout, {{ $drain }}s]
          resources:
            {{- toYaml .Values.gateway.resources | nindent 12 }}
          volumeMounts:
            - { name: config, mountPath: /etc/lockd, readOnly: true }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: config
          projected:
            defaultMode: 0440
            sources:
              - secret: { name: {{ .Values.gateway.secretName | default $name }} }
              {{- if .Values.certManager.enabled }}
              - secret:
                  name: {{ $name }}-tls
                  items: [{ key: tls.crt, path: cert.pem }, { key: tls.key, path: key.pem }]
              {{- end }}
        - { name: tmp, emptyDir: {} }
{{- end }}
