{{- $part := dict "top" . "role" "master" }}
{{- if include "kvledger.has" $part }}
{{- $ownArgs := include "kvledger.ownArgs" $part | fromJsonArray }}
{{- range $ownArgs }}
  {{- if regexMatch "^--?((rpc|metrics)[_-])?port(=|$)" . }}
    {{- fail (printf "master.args has %q, but the Service and the probes need the default ports; remove the flag" .) }}
  {{- end }}
{{- end }}
{{- $args := list "mooncake_master" "--rpc_port=50051" "--metrics_port=9003" "--enable_metric_reporting=false" }}
{{- /* With Mooncake's default, the store refuses puts before it starts to evict. */}}
{{- $args = concat $args (list "--eviction_high_watermark_ratio=0.865" "--eviction_ratio=0.03") }}
{{- $ownersHaveDisks := or (.Values.settings).ssd_tier_dir (.Values.owners.settings).ssd_tier_dir }}
{{- if $ownersHaveDisks }}{{ $args = append $args "--enable_offload=true" }}{{ end }}
{{- if or $ownersHaveDisks (regexMatch `(?m)^--?enable[_-]offload(=true|=1)?$` (join "\n" $ownArgs)) }}
  {{- /* Without these flags, a hit from an owner's disk never returns to memory. */}}
  {{- $args = concat $args (list "--promotion_on_hit=true" "--promotion_admission_threshold=1" "--promotion_max_per_heartbeat=256") }}
{{- end }}
{{- $part = dict "top" . "role" "master" "args" (concat $args $ownArgs) "stopSeconds" 30 }}
apiVersion: apps/v1
kind: Deployment
{{ include "kvledger.metadata" $part }}
spec:
  replicas: 1
  {{- /* Two masters behind one Service would be two different stores. */}}
  strategy: {type: Recreate}
  {{- include "kvledger.pod" $part | nindent 2 }}
          ports:
            - {name: rpc, containerPort: 50051}
            - {name: http, containerPort: 9003}
          readinessProbe:
            exec: {command: [kvledger, probe, master, --port=50051]}
            timeoutSeconds: 10
          {{- /* A restart empties the store, so the probe waits for two minutes. */}}
          livenessProbe:
            exec: {command: [kvledger, probe, master, --port=50051]}
            timeoutSeconds: 10
            periodSeconds: 30
            failureThreshold: 4
---
apiVersion: v1
kind: Service
{{ include "kvledger.metadata" $part }}
spec:
  selector: {{ include "kvledger.labels" $part }}
  ports:
    - {name: rpc, port: 50051, targetPort: rpc}
    - {name: http, port: 9003, targetPort: http}
---
{{ include "kvledger.budget" $part }}
{{- end }}
