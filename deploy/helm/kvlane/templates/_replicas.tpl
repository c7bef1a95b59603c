{{/*
The StatefulSet's number of pods; empty leaves it to KEDA. An upgrade keeps the present number unless
the values name another, and fails rather than stop a member that has not handed its blocks over.
*/}}
{{- define "kvlane.replicas" -}}
{{- $set := .Values.statefulSet }}
{{- $name := printf "%s-agent" .Release.Name }}
{{- $present := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 | int }}
{{- if $set.autoscaling.enabled }}
{{- if gt $present (int $set.autoscaling.maxReplicas) }}
{{- fail (printf "%d pods run, and KEDA would stop those beyond statefulSet.autoscaling.maxReplicas at once; raise that value, or scale down first" $present) }}
{{- end }}
{{- $present | default "" }}
{{- else }}
{{- $wanted := ternary ($present | default 3) (int $set.replicas) (kindIs "invalid" $set.replicas) }}
{{- /* No pods at all is a stop, after which the volumes have everything. */}}
{{- range untilStep (ternary $present $wanted (eq $wanted 0)) $present 1 }}
{{- $pod := printf "%s-%d" $name . }}
{{- range lookup "v1" "Pod" $.Release.Namespace $pod | dig "status" "conditions" list }}
{{- if and (eq .type "Ready") (eq .status "True") }}
{{- fail (printf "statefulSet.replicas is %d, but %s still serves, and its blocks would go with it; run `kubectl exec %s -- kvlane cluster leave` first, or keep all with --set statefulSet.replicas=%d" $wanted $pod $pod $present) }}
{{- end }}
{{- end }}
{{- end }}
{{- $wanted }}
{{- end }}
{{- end }}
