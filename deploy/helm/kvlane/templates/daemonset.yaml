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
---
# The address for engines. It leads each pod to the agent of its own machine.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-agent
  labels: {{ toJson $labels }}
spec:
  internalTrafficPolicy: Local
  selector: {{ toJson $labels }}
  ports:
    # Blocks share this port, so a service mesh must pass it on as plain TCP.
    - {name: tcp-control, port: 50057, appProtocol: tcp}
{{- end }}
