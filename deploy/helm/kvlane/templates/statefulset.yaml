{{- $set := .Values.statefulSet }}
{{- if $set.enabled }}
{{- $labels := include "kvlane.labels" . }}
{{- if and $set.storage .Values.stateHostPath }}
{{- fail "statefulSet.storage and stateHostPath are both set; empty one" }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}-agent
  labels: {{ $labels }}
spec:
  serviceName: {{ .Release.Name }}-members
  {{- with include "kvlane.replicas" . }}
  replicas: {{ . }}
  {{- end }}
  # After a stop of all, no member is ready before it has heard the others.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {{ $labels }}
  template:
    {{- include "kvlane.pod" . | nindent 4 }}
  {{- with $set.storage }}
  volumeClaimTemplates:
    - metadata: {name: state}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $set.storageClassName }}
        storageClassName: {{ toJson . }}
        {{- end }}
        resources: {requests: {storage: {{ toJson . }}}}
  {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-members
  labels: {{ $labels }}
spec:
  clusterIP: None
  # Members must find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {{ $labels }}
  ports:
    # Blocks share these two ports, so a service mesh must pass them on as plain TCP.
    - {name: tcp-control, port: 50057, appProtocol: tcp}
    - {name: tcp-gossip, port: 50058, appProtocol: tcp}
    - {name: metrics, port: 9464}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}-agent
  labels: {{ $labels }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ $labels }}
{{- with $set.autoscaling }}
{{- if .enabled }}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: {{ $.Release.Name }}-agent
  labels: {{ $labels }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: StatefulSet, name: {{ $.Release.Name }}-agent}
  minReplicaCount: {{ .minReplicas }}
  maxReplicaCount: {{ .maxReplicas }}
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        scaleDown:
          # The recommendation has waited already, and the leaving member reads it again.
          stabilizationWindowSeconds: 30
          policies: [{type: Pods, value: 1, periodSeconds: 300}]
  triggers:
    - type: prometheus
      metricType: AverageValue
      metadata:
        serverAddress: {{ required "statefulSet.autoscaling.prometheus is empty; give its URL" .prometheus | toJson }}
        {{- $series := .selector | default (printf "namespace=%q,pod=~%q" $.Release.Namespace (printf "%s-agent-[0-9]+" $.Release.Name)) }}
        query: {{ printf "max(kvlane_cluster_recommended_members{%s})" $series | toJson }}
        threshold: "1"
        # Else a broken Prometheus would shrink the cluster.
        ignoreNullValues: "false"
{{- end }}
{{- end }}
{{- end }}
