{{- if not .Values.statefulSet.enabled }}
{{- $labels := include "kvlane.labels" . | fromJson }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-agent
  labels: {{ merge (dict) $labels .Values.serviceDaemonSet.labels | toJson }}
spec:
  selector:
    matchLabels: {{ toJson $labels }}
  updateStrategy: {{ toJson .Values.serviceDaemonSet.updateStrategy }}
  minReadySeconds: 10
  template:
    {{- include "kvlane.pod" . | nindent 4 }}
{{- end }}
