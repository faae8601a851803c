{{- if .Values.serviceMonitor.enabled }}
{{- $jobs := dict "lockd" .Release.Name }}
{{- if .Values.gateway.enabled }}
{{- $_ := set $jobs "lockd-gateway" (printf "%s-gateway" .Release.Name) }}
{{- end }}
{{- range $job, $name := $jobs }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  {{- with $.Values.serviceMonitor.labels }}
  labels:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  selector: { matchLabels: { app: {{ $name }} } }
  endpoints:
    - port: metrics
      interval: {{ $.Values.serviceMonitor.interval }}
      # The alerts find the targets by these job names.
      relabelings: [{ action: replace, targetLabel: job, replacement: {{ $job }} }]
{{- end }}
{{- end }}
