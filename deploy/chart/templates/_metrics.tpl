{{/* kvledger's own metrics port in an engine's pod. Empty unless `engines.env` chooses vLLM's Rust front end.
     The engine finds the same port without a setting. */}}
{{- define "kvledger.metricsPort" -}}
{{- $own := .Values.engines }}
{{- $address := "auto" }}
{{- range list .Values.settings $own.settings }}
  {{- if hasKey (. | default dict) "metrics_address" }}{{ $address = toString .metrics_address }}{{ end }}
{{- end }}
{{- $isRust := false }}
{{- range $own.env }}
  {{- if eq .name "VLLM_USE_RUST_FRONTEND" }}{{ $isRust = ne (toString .value) "0" }}{{ end }}
  {{- if eq .name "KVLEDGER_METRICS_ADDRESS" }}{{ $address = toString .value }}{{ end }}
{{- end }}
{{- if and $isRust (not (has (lower $address) (list "off" "false" "no" "0"))) }}
  {{- regexFind `:\d+$` $address | trimPrefix ":" | default (include "kvledger.portBeside" $own.port) }}
{{- end }}
{{- end }}

{{/* The default metrics port for this API port, as `port_beside` of observe/export/address.py gives it. */}}
{{- define "kvledger.portBeside" -}}
{{- $above := add . 20000 }}
{{- le $above 65535 | ternary $above (sub . 20000) }}
{{- end }}
