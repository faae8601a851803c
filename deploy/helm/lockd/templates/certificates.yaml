{{- if .Values.certManager.enabled }}
{{- range $at, $id := .Values.nodes.ids }}
{{- $pod := printf "%s-%d" $.Release.Name (add1 $at) }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $pod }}
spec:
  secretName: {{ $pod }}-tls
  commonName: node.lockd.internal
  dnsNames: [node.lockd.internal, {{ int $id }}.node.lockd.internal]
  usages: [digital signature, server auth, client auth]
  # Kubernetes does not update a key that is mounted by a subpath, so renewals must keep the key.
  privateKey: { algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Never }
  duration: {{ $.Values.certManager.duration }}
  renewBefore: {{ $.Values.certManager.renewBefore }}
  issuerRef:
    {{- toYaml $.Values.certManager.issuerRef | nindent 4 }}
{{- end }}
{{- if .Values.gateway.enabled }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ .Release.Name }}-gateway
spec:
  secretName: {{ .Release.Name }}-gateway-tls
  commonName: gateway.client.lockd.internal
  dnsNames: [gateway.client.lockd.internal]
  usages: [digital signature, client auth]
  privateKey: { algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always }
  duration: {{ .Values.certManager.duration }}
  renewBefore: {{ .Values.certManager.renewBefore }}
  issuerRef:
    {{- toYaml .Values.certManager.issuerRef | nindent 4 }}
{{- end }}
{{- end }}
