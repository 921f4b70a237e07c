{{- if ne (toString .Values.enabled) "false" }}
{{- $own := .Values.monitoring }}
{{- if $own.podMonitors }}
{{- range list "engines" "master" }}
{{- $part := dict "top" $ "role" . "labels" $own.labels }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
{{ include "kvledger.metadata" $part }}
spec:
  selector:
    matchLabels: {{ include "kvledger.labels" $part }}
  podMetricsEndpoints:
    {{- /* Keeps kvledger's label `namespace`, which would otherwise become `exported_namespace`. */}}
    - {port: http, path: /metrics, honorLabels: true}
    {{- if and (eq . "engines") (include "kvledger.metricsPort" $) }}
    - port: metrics
      path: /metrics
      honorLabels: true
      {{- /* The dashboard selects vLLM's and kvledger's series by one `instance`. */}}
      relabelings:
        - {sourceLabels: [__address__], regex: '(.*):\d+', targetLabel: instance, replacement: '${1}:{{ int $.Values.engines.port }}'}
    {{- end }}
{{- end }}
{{- end }}
{{- if $own.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "kvledger.metadata" (dict "top" . "role" "alerts" "labels" $own.labels) }}
spec:
  {{- .Files.Get "files/prometheus-alerts.yml" | nindent 2 }}
{{- end }}
{{- if $own.dashboard }}
---
apiVersion: v1
kind: ConfigMap
{{ include "kvledger.metadata" (dict "top" . "role" "dashboard" "labels" (dict "grafana_dashboard" "1")) }}
data:
  kvledger.json: {{ .Files.Get "files/grafana-dashboard.json" | quote }}
{{- end }}
{{- end }}
