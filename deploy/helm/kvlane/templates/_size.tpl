{{/* (size, default): bytes. A size that only the agent can read, such as $(NAME), counts as the default. */}}
{{- define "kvlane.bytes" -}}
{{- $text := first . | toString | lower | nospace | replace "_" "" | replace "," "" }}
{{- $number := regexFind "^[0-9.]+(e[-+]?[0-9]+)?" $text }}
{{- $unit := trimPrefix $number $text }}
{{- if and $number (regexMatch "^([kmgtp]i?)?(b|bytes?)?$" $unit) }}
{{- $factor := 1 }}
{{- range until (get (dict "k" 1 "m" 2 "g" 3 "t" 4 "p" 5) (trunc 1 $unit) | int) }}
{{- $factor = mul $factor (ternary 1024 1000 (contains "i" $unit)) }}
{{- end }}
{{- round (mulf $number $factor) 0 | int64 }}
{{- else }}
{{- last . }}
{{- end }}
{{- end }}

{{/* (capacity): longest_block_bytes of dpu_agent/cache/shape.py. */}}
{{- define "kvlane.longestBlock" -}}
{{- $limit := max (min (div . 8) 268435456) (min 1048576 .) }}
{{- max 1 (sub $limit (mod $limit 4096)) }}
{{- end }}

{{/* (capacity, longest block, store.block_bytes): the slots of StoreShape.of_tier there. */}}
{{- define "kvlane.slots" -}}
{{- $capacity := index . 0 }}
{{- $nominal := index . 2 | default (max (min 1048576 (div $capacity 16) (index . 1)) 4096) }}
{{- $least := max (min (div $capacity 262144) 16384) (div (add $capacity 4194303) 4194304) 4096 }}
{{- div $capacity (min (sub $least (mod $least 4096)) $nominal 1048576) }}
{{- end }}

{{/* extraArgs as a JSON array, in which each setting is one word: --set=NAME=VALUE. */}}
{{- define "kvlane.extraArgs" -}}
{{ .Values.extraArgs | default list | join "\x00" | replace "--set\x00" "--set=" | splitList "\x00" | compact | toJson }}
{{- end }}

{{/* The settings that the agent gets, by their dotted names: config, the chart's own, and extraArgs. */}}
{{- define "kvlane.settings" -}}
{{- $all := dict }}
{{- range $section, $settings := .Values.config }}
{{- if contains "." $section }}{{ fail (printf "config has the dotted name %s; write it as a section" $section) }}{{ end }}
{{- if kindIs "map" $settings }}
{{- range $name, $value := $settings }}
{{- $_ := set $all (printf "%s.%s" $section $name) $value }}
{{- if and (eq $section "cluster") (eq $name "shared") }}
{{- range $inner, $each := $value }}{{ $_ := set $all (print "cluster.shared." $inner) $each }}{{ end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- $set := .Values.statefulSet }}
{{- if or .Values.stateHostPath (and $set.enabled $set.storage) }}
{{- $_ := set $all "nvme.directories" "/var/lib/kvlane" }}
{{- end }}
{{- if .Values.masterKeySecret }}
{{- $_ := set $all "offload.key_directory" (include "kvlane.keyDirectory" .) }}
{{- end }}
{{- range $name, $isSet := dict "cluster.listen" $set.enabled "device.shared_directory" .Values.sharedHostPath "security.tls_directory" .Values.tlsSecret }}
{{- if $isSet }}{{ $_ := set $all $name true }}{{ end }}
{{- end }}
{{- range include "kvlane.extraArgs" . | fromJsonArray }}
{{- if regexMatch "^--set=.+=" . }}
{{- $parts := splitn "=" 3 . }}
{{- $_ := set $all $parts._1 (get (print "value: " $parts._2 | fromYaml) "value") }}
{{- end }}
{{- end }}
{{- toJson $all }}
{{- end }}

{{/*
(chart, settings, lanes): the default memory limit in bytes. It is peak_memory of
dpu_agent/core/agent_memory.py, what hosts can add by steps and conversations, and a margin.
*/}}
{{- define "kvlane.memoryBytes" -}}
{{- $f := (index . 0).Files.Get "memory.yaml" | fromYaml }}
{{- $s := index . 1 }}
{{- $lanes := index . 2 }}
{{- $b := dict }}
{{- range $name, $default := dict "store.capacity_bytes" 1073741824 "store.block_bytes" 0 "hbm.capacity_bytes" 0 "nvme.capacity_bytes" 17179869184 "nvme.mean_block_bytes" 0 "conversations.catalogue_bytes" 0 }}
{{- $_ := set $b $name (include "kvlane.bytes" (list (get $s $name) $default) | int64) }}
{{- end }}
{{- $directories := get $s "nvme.directories" | default list | join ":" | splitList ":" | compact | len }}
{{- $isMember := get $s "cluster.listen" | empty | not }}
{{- $total := add $f.baseBytes (mul $directories $f.directoryBytes) $f.marginBytes }}

{{- /* The tiers, and their index. */}}
{{- $tiers := compact (list "store" (ternary "hbm" "" (gt (get $b "hbm.capacity_bytes") 0)) (ternary "nvme" "" (gt $directories 0))) }}
{{- $stated := get $b "store.block_bytes" }}
{{- $block := 268435456 }}
{{- range $tiers }}
{{- $block = min $block (include "kvlane.longestBlock" (get $b (print . ".capacity_bytes"))) }}
{{- end }}
{{- $block = $stated | default $block }}
{{- $tenants := list }}
{{- range $name, $value := $s }}
{{- if and (hasPrefix "tenants." $name) (kindIs "map" $value) }}{{ $tenants = append $tenants $value }}{{ end }}
{{- end }}
{{- $replicas := get $s "cluster.shared.directory_replicas" | default 2 }}
{{- range $tier := $tiers }}
{{- $capacity := get $b (print $tier ".capacity_bytes") }}
{{- $policy := get $s (print $tier ".policy") | default "lru" }}
{{- $slot := add (get $f.policyBytes (lower $policy)) (ternary (add $f.memberSlotBytes (mul $replicas $f.replicaBytes)) 0 $isMember) }}
{{- $recodes := false }}
{{- range $tenants }}
{{- if .share }}{{ $slot = add $slot (get $f.policyBytes (get . (print $tier "_policy") | default .policy | default $policy)) }}{{ end }}
{{- if .cold_step }}{{ $recodes = true }}{{ end }}
{{- end }}
{{- if eq $tier "nvme" }}
{{- $factor := mul (sub $directories (get $s "nvme.parity")) (ternary 1 2 (eq (get $s "nvme.compression" | default "none") "none")) }}
{{- $slots := include "kvlane.slots" (list (mul $capacity $factor) $block $stated) }}
{{- with get $b "nvme.mean_block_bytes" }}{{ $slots = mul $factor (max 1 (div $capacity (min . $block))) }}{{ end }}
{{- $slot = add $slot $f.ssdSlotBytes (ternary 0 4 (empty (get $s "nvme.drive_writes_per_day"))) (ternary 8 0 $recodes) }}
{{- $total = add $total (mul $slots $slot) }}
{{- else }}
{{- $total = add $total (mul (include "kvlane.slots" (list $capacity $block $stated)) (add $slot $f.memorySlotBytes)) }}
{{- if ne (get $s (print $tier ".memory")) "cuda" }}{{ $total = add $total $capacity }}{{ end }}
{{- end }}
{{- end }}

{{- /* Lanes and sessions. */}}
{{- $sessions := get $s "sessions.max_sessions" | int | default $f.defaultSessions }}
{{- $deep := get $s "sessions.max_sessions" | int | default $f.deepFlows }}
{{- $depth := get $s "sessions.max_queue_depth" | int | default 64 }}
{{- $commands := add (mul $deep $depth) (mul (sub $sessions $deep) (min $depth $f.shallowQueueDepth)) (mul $sessions $f.creditSlack) }}
{{- $completions := mul (add $depth $f.creditSlack $f.sendQueueDepth) $f.completionBytes }}
{{- $queue := mul $deep $completions }}
{{- $usual := list "tcp" }}
{{- if has (get $s "device.verbs") (list "ibverbs" "pyverbs") }}{{ $usual = append $usual "rdma" }}
{{- else }}
{{- range $name, $value := $s }}{{ if and $value (hasPrefix "device.options" $name) }}{{ $usual = append $usual "udp" }}{{ end }}{{ end }}
{{- end }}
{{- if or (get $s "device.shared_directory") (not (get $s "security.tls_directory")) }}{{ $usual = append $usual "shm" }}{{ end }}
{{- $transports := get $s "device.transports" | default $usual | join "," | nospace | splitList "," | uniq }}
{{- if has "tcp" $transports }}
{{- $total = add $total (mul (min (mul $lanes $f.laneTcpBuffers) (mul $sessions $f.sessionTcpBuffers)) $f.tcpBufferBytes) }}
{{- end }}
{{- range $transports }}
{{- $members := ternary $f.memberLanes 0 $isMember }}
{{- $total = add $total (mul $lanes (add 1 $members) (get $f.laneBytes .)) (mul $members (min $lanes 2) $queue) }}
{{- $total = add $total (ternary (mul $sessions $completions) $queue (has . (list "rdma" "udp"))) }}
{{- end }}
{{- if get $s "nvmeof.listen" }}{{ $total = add $total (mul $lanes (add $f.laneBytes.tcp $queue)) }}{{ end }}
{{- $total = add $total (mul $sessions $f.sessionBytes) (mul $commands $f.commandBytes) }}
{{- if $isMember }}{{ $total = add $total (mul (get $s "cluster.max_peer_sessions" | int | default 64) $f.peerSessionBytes) }}{{ end }}

{{- /* Offload counts without a pipeline too, because any host may ask for a step. */}}
{{- $threads := get $s "offload.threads" | int | default 2 }}
{{- $buffer := ternary 2097152 16777216 (hasPrefix "bluefield-" (get $s "offload.profile" | toString)) }}
{{- $plain := max (mul $f.pipelineShrink ($stated | default (min $block 1048576))) $block }}
{{- $total = add $total (mul (min (mul $lanes (add $threads $f.spareWorkspaces)) $f.mostWorkspaces) $f.workspaceBytes) }}
{{- $total = add $total (max (add $plain $block) (mul 4 $buffer)) (mul 2 $f.longUnitBytes) (mul $lanes $threads $f.threadBytes) }}
{{- if not $directories }}{{ $total = add $total (get $b "conversations.catalogue_bytes" | default $f.catalogueBytes) }}{{ end }}
{{- $total }}
{{- end }}

{{/* The number of lanes, and the container's resources. */}}
{{- define "kvlane.sized" -}}
{{- $settings := include "kvlane.settings" . | fromJson }}
{{- $limits := .Values.serviceDaemonSet.resources | default dict | deepCopy }}
{{- $given := get $settings "data.workers" }}
{{- $lanes := int $given | default 2 }}
{{- $requests := dict "cpu" $lanes }}
{{- /* With a limit Kubernetes requests as much, and the agent has always taken half for lanes. */}}
{{- with $limits.cpu }}
{{- $processors := ternary (divf (trimSuffix "m" (toString .)) 1000) (float64 .) (hasSuffix "m" (toString .)) }}
{{- $lanes = int $given | default (min 64 (max 1 (div (ceil $processors) 2))) }}
{{- $requests = dict }}
{{- end }}
{{- if not $limits.memory }}
{{- $_ := set $limits "memory" (printf "%dMi" (div (add (include "kvlane.memoryBytes" (list . $settings $lanes)) 1048575) 1048576)) }}
{{- end }}
{{- /* The agent alone can read a number such as $(NAME). */}}
{{- $fixed := ternary "" (toString $lanes) (contains "$(" (toString $given)) }}
{{- dict "lanes" $fixed "resources" (dict "limits" $limits "requests" (mergeOverwrite $requests (.Values.requests | default dict))) | toJson }}
{{- end }}
