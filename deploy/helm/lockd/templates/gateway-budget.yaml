{{- if .Values.gateway.enabled -}}
{{- $name := printf "%s-gateway" .Release.Name -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
spec:
  maxUnavailable: 1
  # A gateway is not ready while its database is down, which must not block a drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: { matchLabels: { app: {{ $name }} } }
{{- end }}
