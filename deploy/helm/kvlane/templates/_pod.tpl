{{- define "kvlane.labels" -}}
{{ dict "app.kubernetes.io/name" "kvlane" "app.kubernetes.io/instance" .Release.Name | toJson }}
{{- end }}

{{/*
The Service lists only pods that have an address. With copies, so many pods are seeds by name too:
else new pods could found a second cluster while the old ones wait for a node.
*/}}
{{- define "kvlane.seeds" -}}
{{- $service := printf "%s-members.%s.svc:50058" .Release.Name .Release.Namespace }}
{{- $copies := dig "cluster" "shared" "copies" 1 .Values.config | int }}
{{- $service }}
{{- if gt $copies 1 }}
{{- range until $copies }},{{ $.Release.Name }}-agent-{{ . }}.{{ $service }}{{ end }}
{{- end }}
{{- end }}

{{/* The settings that override config, one on each line: the chart's own, and those of extraArgs. */}}
{{- define "kvlane.overrides" -}}
{{- $set := .Values.statefulSet }}
{{- $networks := include "kvlane.trustedNetworks" . | fromJsonArray }}
control.listen=0.0.0.0:50057
control.health_listen=0.0.0.0:50059
metrics.listen={{ empty $networks | ternary "127.0.0.1" "0.0.0.0" }}:9464
{{- with .Values.sharedHostPath }}
device.shared_directory={{ toJson . }}
{{- end }}
{{- if or .Values.stateHostPath (and $set.enabled $set.storage) }}
nvme.directories=/var/lib/kvlane
{{- end }}
{{- if $set.enabled }}
cluster.listen=$(POD_IP):50058
cluster.seeds=[{{ include "kvlane.seeds" . }}]
cluster.key_file=/run/kvlane/keys/cluster.keys
cluster.machine="$(NODE_NAME)"
{{- if not (dig "cluster" "zone" "" .Values.config) }}
cluster.zone="$(NODE_NAME)"
{{- end }}
{{- end }}
{{- /* With this and the address, commands need no file, which an upgrade changes under old pods. */}}
security.tls_directory={{ empty .Values.tlsSecret | ternary (dig "security" "tls_directory" "" .Values.config) "/run/kvlane/tls" | toJson }}
{{- if .Values.masterKeySecret }}
offload.master_key_file=/run/kvlane/master/master.key
offload.key_directory={{ include "kvlane.keyDirectory" . }}
{{- end }}
{{- range include "kvlane.extraArgs" . | fromJsonArray }}
{{- if hasPrefix "--set=" . }}
{{ trimPrefix "--set=" . }}
{{- end }}
{{- end }}
{{- with $networks }}
security.trusted_networks={{ toJson . }}
{{- end }}
{{- with (include "kvlane.sized" . | fromJson).lanes }}
data.workers={{ . }}
{{- end }}
{{- end }}

{{/* The agent's pod, in the DaemonSet and in the StatefulSet. */}}
{{- define "kvlane.pod" -}}
{{- include "kvlane.checkKeys" . }}
{{- $service := .Values.serviceDaemonSet }}
{{- $set := .Values.statefulSet }}
{{- $labels := include "kvlane.labels" . | fromJson }}
{{- $restart := dict "checksum/config" (toJson .Values.config | sha256sum) }}
{{- $onHost := and .Values.hostNetwork (not $set.enabled) }}
{{- $hasFiles := or .Values.stateHostPath (and $set.enabled $set.storage) }}
{{- $sized := include "kvlane.sized" . | fromJson }}
{{- $ofPod := dict "runAsNonRoot" true "runAsUser" 4791 "runAsGroup" 4791 "fsGroup" 4791 "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- $ofPod = mergeOverwrite $ofPod (.Values.podSecurityContext | default dict) }}
{{- $given := .Values.securityContext | default dict }}
{{- $added := dig "capabilities" "add" list $given | default list }}
{{- $isRoot := eq (dig "runAsUser" $ofPod.runAsUser $given | toString) "0" }}
{{- /* Any other user than root gets a capability only from a file, which counts as escalation. */}}
{{- $takesLock := and (or (has "IPC_LOCK" $added) (has "CAP_IPC_LOCK" $added) $given.privileged) (not $isRoot) }}
{{- $ofAgent := dict "allowPrivilegeEscalation" (or $takesLock $given.privileged | empty | not) "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) }}
{{- if $isRoot }}
{{- $_ := set $ofAgent "runAsNonRoot" false }}
{{- end }}
metadata:
  labels: {{ merge (dict) $labels $service.labels | toJson }}
  annotations: {{ merge $restart $service.annotations | toJson }}
spec:
  {{- if $set.enabled }}
  topologySpreadConstraints:
    - maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: DoNotSchedule
      {{- /* Else a tainted node counts as empty, and keeps each other node to one member. */}}
      {{- if semverCompare ">=1.26.0-0" .Capabilities.KubeVersion.Version }}
      nodeTaintsPolicy: Honor
      {{- end }}
      labelSelector: {matchLabels: {{ toJson $labels }}}
  {{- end }}
  {{- with $service.nodeSelector }}
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution: {{ toJson . }}
  {{- end }}
  tolerations: {{ toJson .Values.tolerations }}
  imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
  hostNetwork: {{ $onHost }}
  dnsPolicy: {{ ternary "ClusterFirstWithHostNet" "ClusterFirst" $onHost }}
  automountServiceAccountToken: false
  terminationGracePeriodSeconds: {{ add .Values.terminationGracePeriodSeconds (ternary $set.leaveSeconds 0 $set.enabled) }}
  securityContext: {{ toJson $ofPod }}
  containers:
    - name: agent
      image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion | toString) | quote }}
      # The agent and each command in the pod read their settings from these.
      env:
        - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        - {name: KVLANE_CONFIG, value: /etc/kvlane/agent.yaml}
        - {name: KVLANE_SET, value: {{ include "kvlane.overrides" . | trim | toJson }}}
      {{- if $takesLock }}
      command: [setpriv-ipc-lock, --inh-caps=+ipc_lock, --ambient-caps=+ipc_lock, kvlane]
      {{- end }}
      args:
        - agent
        {{- range include "kvlane.extraArgs" . | fromJsonArray }}
        {{- if not (hasPrefix "--set=" .) }}
        - {{ toJson . }}
        {{- end }}
        {{- end }}
      ports:
        - {name: control, containerPort: 50057}
        - {name: health, containerPort: 50059}
        - {name: metrics, containerPort: 9464}
      {{- if $set.enabled }}
      # A surplus member hands everything over before it stops. Any other only restarts.
      lifecycle:
        preStop:
          exec:
            command: [kvlane, cluster, leave, --if-surplus]
      {{- end }}
      securityContext: {{ mergeOverwrite $ofAgent $given | toJson }}
      resources: {{ toJson $sized.resources }}
      # Liveness is answered from the start's first moment, so this covers only Python's imports.
      # Readiness waits for kernels, files, a restore and a missing address, but not for an RDMA port.
      startupProbe:
        grpc: {port: 50059, service: liveness}
        periodSeconds: 5
        failureThreshold: 60
      readinessProbe:
        grpc: {port: 50059}
        periodSeconds: 5
        timeoutSeconds: 3
      livenessProbe:
        grpc: {port: 50059, service: liveness}
        timeoutSeconds: 5
        failureThreshold: 6
      volumeMounts:
        - {name: config, mountPath: /etc/kvlane, readOnly: true}
        - {name: kernels, mountPath: /var/cache/kvlane}
        {{- if $set.enabled }}
        - {name: keys, mountPath: /run/kvlane/keys, readOnly: true}
        {{- end }}
        {{- if $hasFiles }}
        - {name: state, mountPath: /var/lib/kvlane}
        {{- end }}
        {{- if .Values.tlsSecret }}
        - {name: tls, mountPath: /run/kvlane/tls, readOnly: true}
        {{- end }}
        {{- if .Values.masterKeySecret }}
        - {name: master-key, mountPath: /run/kvlane/master, readOnly: true}
        {{- end }}
        {{- if .Values.keyClaim }}
        - {name: data-keys, mountPath: /run/kvlane/data}
        {{- end }}
        {{- with .Values.sharedHostPath }}
        - {name: shared-directory, mountPath: {{ toJson . }}}
        {{- end }}
        {{- range .Values.extraVolumeMounts }}
        - {{ toJson . }}
        {{- end }}
  volumes:
    - name: config
      configMap:
        name: {{ .Release.Name }}-agent
    - {name: kernels, emptyDir: {}}
    {{- if $set.enabled }}
    - {name: keys, secret: {secretName: {{ required "statefulSet.keySecret is empty; name a Secret with cluster.keys" $set.keySecret | toString | toJson }}, defaultMode: 288}}
    {{- end }}
    {{- with .Values.stateHostPath }}
    - {name: state, hostPath: {path: {{ toJson . }}, type: Directory}}
    {{- end }}
    {{- with .Values.sharedHostPath }}
    - {name: shared-directory, hostPath: {path: {{ toJson . }}, type: Directory}}
    {{- end }}
    {{- with .Values.tlsSecret }}
    - {name: tls, secret: {secretName: {{ toJson . }}, defaultMode: 288}}
    {{- end }}
    {{- with .Values.masterKeySecret }}
    - {name: master-key, secret: {secretName: {{ toString . | toJson }}, defaultMode: 288}}
    {{- end }}
    {{- with .Values.keyClaim }}
    - {name: data-keys, persistentVolumeClaim: {claimName: {{ toString . | toJson }}}}
    {{- end }}
    {{- range .Values.extraVolumes }}
    - {{ toJson . }}
    {{- end }}
{{- end }}
