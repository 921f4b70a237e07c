{{- /* Mooncake has no passwords, so the network decides who can reach the store. See docs/guides/kubernetes.md#network-policies. */}}
{{- $own := .Values.networkPolicy | default dict }}
{{- /* After `helm upgrade --reuse-values` from a chart without this value, the value is missing. */}}
{{- $enabled := kindIs "invalid" $own.enabled | ternary "auto" (toString $own.enabled) }}
{{- $strict := eq $enabled "true" }}
{{- /* Without engines, the store's clients are unknown. With hostNetwork, they come from the nodes' addresses. */}}
{{- $auto := and (eq $enabled "auto") (include "kvledger.runs" .Values.engines) (not .Values.master.address) (not .Values.hostNetwork) }}
{{- if and $strict .Values.hostNetwork (not $own.clients) }}
  {{- fail "networkPolicy.clients is empty, so pods with hostNetwork would not reach the master; add an ipBlock for the nodes" }}
{{- end }}
{{- $ours := dict "podSelector" (dict "matchLabels" (dict "app.kubernetes.io/name" "kvledger")) }}
{{- $engines := dict "podSelector" (dict "matchLabels" (dict "app.kubernetes.io/name" "kvledger" "app.kubernetes.io/component" "engines")) }}
{{- if $auto }}
  {{- $_ := set $ours "namespaceSelector" dict }}
  {{- $_ := set $engines "namespaceSelector" dict }}
{{- end }}
{{- $clients := prepend ($own.clients | default list) $ours }}
{{- /* Engines need the master's metrics and its list of owners, which share their port with its administration. */}}
{{- $admins := concat (list $engines) ($own.clients | default list) ($own.admins | default list) }}
{{- if and .Values.monitoring.podMonitors (not $own.admins) }}
  {{- $prometheus := dict "key" "app.kubernetes.io/name" "operator" "In" "values" (list "prometheus" "prometheus-agent") }}
  {{- $admins = append $admins (dict "namespaceSelector" dict "podSelector" (dict "matchExpressions" (list $prometheus))) }}
{{- end }}
{{- range $role := list "master" "owners" "engines" }}
{{- $part := dict "top" $ "role" $role }}
{{- /* The engines' policy opens their API to all, which would undo a namespace's own policy. So it is never automatic. */}}
{{- if and (include "kvledger.has" $part) (or $strict (and $auto (ne $role "engines"))) }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "kvledger.metadata" $part }}
spec:
  podSelector:
    matchLabels: {{ include "kvledger.labels" $part }}
  policyTypes: [Ingress]
  ingress:
    - from: {{ toJson $clients }}
    {{- if eq $role "master" }}
      {{- /* All but 9003, because flags can open more ports. 50051 is for network plugins that ignore endPort. */}}
      ports: [{port: 50051}, {port: 1, endPort: 9002}, {port: 9004, endPort: 65535}]
    - from: {{ toJson $admins }}
      ports: [{port: 9003}]
    {{- else if eq $role "engines" }}
    - ports: [{port: {{ int $.Values.engines.port }}}]
    {{- with include "kvledger.metricsPort" $ }}
    - from: {{ toJson $admins }}
      ports: [{port: {{ . }}}]
    {{- end }}
    {{- end }}
{{- end }}
{{- end }}
