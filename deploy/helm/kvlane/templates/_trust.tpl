{{/* (value): the entries of a list, or of a text with commas, as a JSON array. */}}
{{- define "kvlane.entries" -}}
{{ . | default list | join "," | nospace | splitList "," | compact | toJson }}
{{- end }}

{{/* The networks that the agent trusts, as a JSON array. It fails if the agent would serve no host. */}}
{{- define "kvlane.trustedNetworks" -}}
{{- $settings := include "kvlane.settings" . | fromJson }}
{{- $ofValues := include "kvlane.entries" .Values.trustedNetworks | fromJsonArray }}
{{- $ofSettings := include "kvlane.entries" (get $settings "security.trusted_networks") | fromJsonArray }}
{{- $networks := concat $ofValues $ofSettings | uniq }}
{{- if not (or $networks (get $settings "security.tls_directory")) }}
{{- fail "tlsSecret and trustedNetworks are both empty, so the agent would serve no host; name a Secret with the agent's TLS files in tlsSecret, or the hosts' networks: --set 'trustedNetworks={10.244.0.0/16}'" }}
{{- end }}
{{- if and .Values.statefulSet.enabled .Values.statefulSet.autoscaling.enabled (not $networks) }}
{{- fail "trustedNetworks is empty; autoscaling needs the metrics, which have no TLS, so name the network of Prometheus" }}
{{- end }}
{{- toJson $networks }}
{{- end }}
