{{- $own := .Values.engines }}
{{- $part := dict "top" . "role" "engines" }}
{{- if include "kvledger.has" $part }}
{{- $ownArgs := include "kvledger.ownArgs" $part | fromJsonArray }}
{{- range $ownArgs }}
  {{- if regexMatch "^--port(=|$)" . }}
    {{- fail (printf "engines.args has %q, which the Service and the probes would not know; use engines.port" .) }}
  {{- end }}
{{- end }}
{{- $drainSeconds := $own.drainSeconds }}
{{- range regexFindAll `(^|\n)--shutdown[-_]timeout[=\n].*` (join "\n" $ownArgs) -1 }}
  {{- $seconds := regexFind `[=\n]\d+$` . | trimAll "=\n" }}
  {{- if not $seconds }}{{ fail "engines.args has a --shutdown-timeout that is no number; use engines.drainSeconds" }}{{ end }}
  {{- $drainSeconds = max $drainSeconds (atoi $seconds) }}
{{- end }}
{{- $model := required "engines.model is empty; name a model, or set engines.replicas to 0" $own.model }}
{{- $port := int $own.port }}
{{- $metricsPort := include "kvledger.metricsPort" . }}
{{- $probe := list "kvledger" "probe" "engine" (printf "--port=%d" $port) }}
{{- /* The probe finds the default port by itself. */}}
{{- if and $metricsPort (ne $metricsPort (include "kvledger.portBeside" $port)) }}
  {{- $probe = append $probe (print "--metrics-port=" $metricsPort) }}
{{- end }}
{{- $args := list "kvledger" "serve" $model (printf "--port=%d" $port) (printf "--shutdown-timeout=%d" (int $own.drainSeconds)) }}
{{- $part = dict "top" . "role" "engines" "args" (concat $args $ownArgs) "stopSeconds" (add $drainSeconds 30) }}
{{- $_ := set $part "settings" (dict "mode" "standalone-store") }}
{{- $_ := set $part "defaults" (dict "start_without_store" true) }}
{{- $storeSecret := include "kvledger.storeSecret" . }}
{{- if eq $storeSecret "off" }}
  {{- $_ := set $part.defaults "store_secret" "off" }}
{{- else if $storeSecret }}
  {{- $_ := set $part.defaults "store_secret" (print (include "kvledger.storeSecretFolder" .) "/secret") }}
  {{- $_ := set $part "storeSecret" $storeSecret }}
{{- end }}
{{- /* A commit stands for the weights of a model from the Hub, so only a model in a volume has a digest. */}}
{{- if isAbs $model }}
  {{- $_ := set $part.defaults "digest_dir" (include "kvledger.lastingDigests" $own | default (include "kvledger.digestsPath" .)) }}
{{- end }}
{{- with get (($own.resources).requests | default dict) "nvidia.com/gpu" | default $own.gpus }}
  {{- $_ := set $part "resources" (dict "limits" (dict "nvidia.com/gpu" .)) }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
{{ include "kvledger.metadata" $part }}
spec:
  {{- if not (kindIs "invalid" $own.replicas) }}
  replicas: {{ int $own.replicas }}
  {{- end }}
  progressDeadlineSeconds: {{ add $own.startSeconds 600 }}
  {{- /* A cluster may have no free GPU for an additional pod. */}}
  strategy:
    rollingUpdate: {maxSurge: 0, maxUnavailable: {{ max 1 $own.maxUnavailable }}}
  {{- include "kvledger.pod" $part | nindent 2 }}
          ports:
            - {name: http, containerPort: {{ $port }}}
            {{- with $metricsPort }}
            - {name: metrics, containerPort: {{ . }}}
            {{- end }}
          {{- /* No probe asks the store, because an engine answers without its store. */}}
          startupProbe:
            httpGet: {path: /health, port: http}
            timeoutSeconds: 5
            periodSeconds: 10
            failureThreshold: {{ div (add $own.startSeconds 9) 10 }}
          readinessProbe:
            httpGet: {path: /health, port: http}
            timeoutSeconds: 5
          livenessProbe:
            exec: {command: {{ toJson $probe }}}
            timeoutSeconds: 15
            periodSeconds: 30
            failureThreshold: 4
          {{- /* The Service needs a moment to stop sending requests. */}}
          lifecycle:
            preStop:
              exec: {command: [sleep, "5"]}
---
apiVersion: v1
kind: Service
{{ include "kvledger.metadata" $part }}
spec:
  selector: {{ include "kvledger.labels" $part }}
  ports:
    - {name: http, port: {{ $port }}, targetPort: http}
---
{{ include "kvledger.budget" $part }}
{{- end }}
