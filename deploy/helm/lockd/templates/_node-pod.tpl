{{/* The template of the nodes' pods. Any change to it restarts all nodes. */}}
{{- define "lockd.nodePod" -}}
{{- $name := .Release.Name -}}
metadata:
  labels: { app: {{ $name }} }
  {{- with include "lockd.annotations" (list . .Values.nodes) }}{{ nindent 2 . }}{{ end }}
spec:
  {{- include "lockd.pod" (list . .Values.nodes) | nindent 2 }}
  {{- with .Values.nodes.topologyKey }}
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: {{ . }}
          labelSelector: { matchLabels: { app: {{ $name }} } }
  {{- end }}
  initContainers:
    - name: identity
      {{- include "lockd.container" . | nindent 6 }}
      env:
        - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
      # Credentials are links into the secrets, so the node sees their updates. The data is
      # unpacked only once: a node that started again from it would forget its promises.
      command:
        - sh
        - -ec
        - |
          cd /var/lib/lockd
          any=0.0.0.0
          [ ! -e /proc/net/if_inet6 ] || any='[::]'
          echo "metrics = '$any:9465'" >node.new
          sed '/^metrics *=/d' "/etc/lockd/cell/$POD.toml" >>node.new
          {{- with .Values.nodes.quota }}
          table='^[[:space:]]*\[ *quota *\]'
          grep -q "$table" node.new || printf '\n[quota]\n' >>node.new
          {{- range $key, $value := . }}
          sed -i -e '/^[[:space:]]*{{ $key }}[[:space:]]*=/d' -e "/$table/a {{ $key }} = {{ int64 $value }}" node.new
          {{- end }}
          {{- end }}
          mv node.new node.toml
          for file in ca.pem crl.pem ticket.key; do ln -sf "/etc/lockd/cell/$file" "$file"; done
          ln -sf "/etc/lockd/cell/$POD.crt" cert.pem
          ln -sf /etc/lockd/own/tls.key key.pem
          [ ! -e data ] || exit 0
          if [ ! -e "/begin/$POD.tar.gz" ]; then
            echo "$POD has lost its volume: put a new node in its place" >&2
            exit 1
          fi
          rm -rf new
          mkdir new
          tar -xzf "/begin/$POD.tar.gz" -C new
          mv new/data data
          rmdir new
      resources:
        {{- toYaml .Values.nodes.resources | nindent 8 }}
      volumeMounts:
        - { name: cell, mountPath: /etc/lockd/cell, readOnly: true }
        - { name: begin, mountPath: /begin, readOnly: true }
        - { name: node, mountPath: /var/lib/lockd }
  containers:
    - name: node
      {{- include "lockd.container" . | nindent 6 }}
      env:
        - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
      command: [lockd, serve, --config, /var/lib/lockd/node.toml]
      terminationMessagePolicy: FallbackToLogsOnError
      ports:
        - { name: lockd, containerPort: 7400, protocol: UDP }
        - { name: lockd-tcp, containerPort: 7400, protocol: TCP }
        - { name: metrics, containerPort: 9465 }
      # A node listens only after it has replayed its log.
      startupProbe:
        httpGet: { path: /healthz, port: metrics }
        periodSeconds: 2
        failureThreshold: 900
      # The delay paces a rollout: DNS caches of 30 s forget this pod's old address before the
      # next pod stops.
      readinessProbe:
        httpGet: { path: /readyz, port: metrics }
        initialDelaySeconds: 35
        timeoutSeconds: 3
      # A node that waits for the others is healthy.
      livenessProbe:
        httpGet: { path: /healthz, port: metrics }
        timeoutSeconds: 3
        failureThreshold: 6
      resources:
        {{- toYaml .Values.nodes.resources | nindent 8 }}
      volumeMounts:
        - { name: cell, mountPath: /etc/lockd/cell, readOnly: true }
        # Only this pod's own key.
        - { name: keys, mountPath: /etc/lockd/own, subPathExpr: $(POD), readOnly: true }
        - { name: node, mountPath: /var/lib/lockd }
  volumes:
    - {{ include "lockd.cellVolume" . | indent 6 | trim }}
    - name: keys
      projected:
        defaultMode: 0440
        sources:
          {{- range $at, $_ := .Values.nodes.ids }}
          {{- $pod := printf "%s-%d" $name (add1 $at) }}
          - secret: { name: {{ $pod }}-tls, items: [{ key: tls.key, path: {{ $pod }}/tls.key }] }
          {{- end }}
    - name: begin
      secret: { secretName: {{ $name }}-data, defaultMode: 0440, optional: true }
{{- end }}
