{{- $own := .Values.owners }}
{{- if include "kvledger.has" (dict "top" . "role" "owners") }}
{{- range $name := list "global_segment_size" "mode" }}
  {{- if or (hasKey $.Values.settings $name) (hasKey $own.settings $name) }}
    {{- fail (printf "the setting %s would change the memory of the owners; use owners.memoryGiB, or engines.settings" $name) }}
  {{- end }}
{{- end }}
{{- $sized := true }}
{{- range $own.env }}{{ if hasSuffix "_GLOBAL_SEGMENT_SIZE" .name }}{{ $sized = false }}{{ end }}{{ end }}
{{- with and $sized (($own.resources).limits).memory }}
  {{- if le (include "kvledger.number" . | float64) (mulf $own.memoryGiB 0x1p30) }}
    {{- fail (printf "owners.memoryGiB is %v, which does not fit owners.resources.limits.memory of %v; leave 2 GiB beside the store" $own.memoryGiB .) }}
  {{- end }}
{{- end }}
{{- $status := "/dev/shm/kvledger-owner" }}
{{- /* Mooncake needs up to 2 s to close each of at most 32 owners. */}}
{{- $part := dict "top" . "role" "owners" "args" (list "kvledger" "store" "--status-file" $status) "stopSeconds" 90 }}
{{- $_ := set $part "settings" (dict "global_segment_size" (printf "%dGiB" (int $own.memoryGiB))) }}
{{- $_ := set $part "resources" (dict "requests" (dict "memory" (printf "%dGi" (add $own.memoryGiB 2)))) }}
apiVersion: apps/v1
kind: {{ .Values.sharedMemory | default false | ternary "DaemonSet" "Deployment" }}
{{ include "kvledger.metadata" $part }}
spec:
  {{- if .Values.sharedMemory }}
  updateStrategy:
  {{- else }}
  {{- if not (kindIs "invalid" $own.replicas) }}
  replicas: {{ int $own.replicas }}
  {{- end }}
  strategy:
  {{- end }}
    rollingUpdate: {maxSurge: 0, maxUnavailable: {{ max 1 $own.maxUnavailable }}}
  {{- include "kvledger.pod" $part | nindent 2 }}
          startupProbe:
            exec: {command: [kvledger, probe, owner, {{ $status }}]}
            {{- /* The status file of a killed container is too old by then. */}}
            initialDelaySeconds: 10
            timeoutSeconds: 10
            failureThreshold: 60
          readinessProbe:
            exec: {command: [kvledger, probe, owner, {{ $status }}, --joined]}
            timeoutSeconds: 10
          livenessProbe:
            exec: {command: [kvledger, probe, owner, {{ $status }}]}
            timeoutSeconds: 10
            periodSeconds: 30
            failureThreshold: 4
{{- /* A drain leaves the pods of a DaemonSet alone. */}}
{{- if not .Values.sharedMemory }}
---
{{ include "kvledger.budget" $part }}
{{- end }}
{{- end }}
