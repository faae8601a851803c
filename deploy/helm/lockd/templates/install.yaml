{{- if and .Values.gateway.enabled .Values.gateway.adminSecretName -}}
{{- $name := printf "%s-install" .Release.Name -}}
{{- $config := .Values.gateway.secretName | default (printf "%s-gateway" .Release.Name) -}}
{{- $admin := .Values.gateway.adminSecretName -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  annotations:
    # Gateways need their version of the fence before they start.
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  backoffLimit: 2
  # The log stays readable for a day.
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels: { app: {{ $name }} }
      {{- with include "lockd.annotations" (list . .Values.gateway) }}{{ nindent 6 . }}{{ end }}
    spec:
      {{- include "lockd.pod" (list . .Values.gateway) | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: install
          {{- include "lockd.container" . | nindent 10 }}
          command: [gateway, install, --config, /etc/lockd/gateway.toml, --admin, $(ADMIN_URL)
            {{- if .Values.gateway.backupsPrepared }}, --backups-prepared{{ end }}
            {{- if .Values.gateway.replicasPrepared }}, --replicas-prepared{{ end }}]
          env:
            - name: ADMIN_URL
              valueFrom: { secretKeyRef: { name: {{ $admin }}, key: url } }
            # Other processes of the machine could read a password in the arguments.
            {{- range list "PGPASSWORD" "MYSQL_PWD" "REDISCLI_AUTH" }}
            - name: {{ . }}
              valueFrom: { secretKeyRef: { name: {{ $admin }}, key: password } }
            {{- end }}
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            {{- toYaml .Values.gateway.resources | nindent 12 }}
          volumeMounts:
            - { name: config, mountPath: /etc/lockd, readOnly: true }
      volumes:
        # The installation needs neither the cell nor cert-manager's secret, which come later.
        - name: config
          secret: { secretName: {{ $config }}, defaultMode: 0440 }
{{- end }}
