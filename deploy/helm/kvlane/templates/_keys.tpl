{{- define "kvlane.keyDirectory" -}}
{{ empty .Values.keyClaim | ternary "/var/lib/kvlane" "/run/kvlane/data" }}/keys
{{- end }}

{{/* It fails if encryption would stop a pod, or leave a member unable to read the others' blocks. */}}
{{- define "kvlane.checkKeys" -}}
{{- $settings := include "kvlane.settings" . | fromJson }}
{{- $directory := get $settings "offload.key_directory" | toString }}
{{- $hasFiles := or .Values.stateHostPath (and .Values.statefulSet.enabled .Values.statefulSet.storage) }}
{{- if and .Values.masterKeySecret (not .Values.keyClaim) (not $hasFiles) }}
{{- fail "the data keys have no volume; set statefulSet.storage, stateHostPath or keyClaim" }}
{{- end }}
{{- if contains "aes-256-gcm" (toJson $settings | lower) }}
{{- if not $directory }}
{{- fail "a pipeline encrypts, but masterKeySecret is empty; name a Secret with master.key" }}
{{- end }}
{{- $name := printf "%s-agent" .Release.Name }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $file := lookup "v1" "ConfigMap" $.Release.Namespace $name | dig "data" dict }}
{{- if not (contains "key_directory" (toJson (list .spec.template.spec $file))) }}
{{- fail "the running members have no keys, so they could not read encrypted blocks; upgrade with masterKeySecret first, and then with the pipeline" }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
