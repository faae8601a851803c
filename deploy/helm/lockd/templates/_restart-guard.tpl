{{/*
Fails an upgrade that would restart the nodes while one of them is missing. Under the policy
`Parallel`, Kubernetes replaces pods from the highest number down without looking at lower ones, and
disruption budgets do not apply to rollouts.

Takes a list: the root, the new pod template, and its checksum. `lookup` finds nothing at an
installation or under `helm template`, so those always pass.
*/}}
{{- define "lockd.guardRestart" -}}
{{- $root := first . -}}
{{- $release := $root.Release -}}
{{- $running := lookup "apps/v1" "StatefulSet" $release.Namespace $release.Name -}}
{{- /* The override names a revision, so that `--reuse-values` cannot carry it to the next upgrade. */ -}}
{{- $isForced := eq (int $root.Values.nodes.forceRestartAtRevision) (int $release.Revision) -}}
{{- if and $running (not $isForced) -}}
  {{- /*
  The API server adds defaults to a template, so compare checksums. Earlier charts recorded none,
  which counts as a change. The upgrade would also undo a `kubectl set image`.
  */ -}}
  {{- $isChanged := ne (dig "metadata" "annotations" "checksum/pod-template" "" $running) (last .) -}}
  {{- $image := (first (index . 1).spec.containers).image -}}
  {{- if or $isChanged (ne (first $running.spec.template.spec.containers).image $image) -}}
    {{- /* Pods that this upgrade adds or deletes need not be ready. */ -}}
    {{- $remaining := min $running.spec.replicas (len $root.Values.nodes.ids) -}}
    {{- $unready := list -}}
    {{- range $at := until (int $remaining) -}}
      {{- $name := printf "%s-%d" $release.Name (add1 $at) -}}
      {{- if not (include "lockd.isReady" (lookup "v1" "Pod" $release.Namespace $name)) -}}
        {{- $unready = append $unready $name -}}
      {{- end -}}
    {{- end -}}
    {{- with $unready -}}
      {{- fail (cat
        "this upgrade would restart the nodes, but these pods are not ready:" (printf "%s." (join ", " .))
        "Stopping a further node could cost the cell its majority, and holders their locks."
        "Wait for those pods or repair them (see Rollouts in docs/operate/kubernetes.md)."
        "To accept the risk for this one upgrade, add"
        (printf "--set nodes.forceRestartAtRevision=%d" (int $release.Revision))) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end }}

{{/* Prints "true" if a pod exists, is ready, and is not being deleted. */}}
{{- define "lockd.isReady" -}}
{{- if not (dig "metadata" "deletionTimestamp" "" .) -}}
  {{- range dig "status" "conditions" (list) . -}}
    {{- if and (eq .type "Ready") (eq .status "True") }}true{{ end -}}
  {{- end -}}
{{- end -}}
{{- end }}
