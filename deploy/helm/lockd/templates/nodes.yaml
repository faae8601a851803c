{{- $name := .Release.Name -}}
{{- $pod := include "lockd.nodePod" . -}}
{{- $checksum := fromYaml $pod | toJson | sha256sum -}}
{{- include "lockd.guardRestart" (list . (fromYaml $pod) $checksum) -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: { app: {{ $name }} }
spec:
  clusterIP: None
  ipFamilyPolicy: PreferDualStack
  # Nodes have to find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector: { app: {{ $name }} }
  ports:
    - { name: lockd, port: 7400, protocol: UDP }
    - { name: lockd-tcp, port: 7400, protocol: TCP }
    - { name: metrics, port: 9465 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: {{ $name }} } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  annotations: { checksum/pod-template: {{ quote $checksum }} }
spec:
  serviceName: {{ $name }}
  replicas: {{ len .Values.nodes.ids }}
  ordinals: { start: 1 }
  podManagementPolicy: Parallel
  selector: { matchLabels: { app: {{ $name }} } }
  template:
    {{- $pod | nindent 4 }}
  volumeClaimTemplates:
    - metadata: { name: node }
      spec:
        {{- include "lockd.claim" .Values.nodes | nindent 8 }}
