{{- if ne (toString .Values.enabled) "false" }}
{{- $name := include "kvledger.ownStoreSecret" . }}
{{- $found := lookup "v1" "Secret" .Release.Namespace $name }}
{{- $owner := ($found.metadata).annotations | default dict }}
{{- /* A Secret of this release stays in it while no engine uses it, because Helm 3 cannot roll back to an object that it has let go. */}}
{{- $isOurs := and (eq (get $owner "meta.helm.sh/release-name") .Release.Name) (eq (get $owner "meta.helm.sh/release-namespace") .Release.Namespace) }}
{{- /* An operator who names the Secret provides it. */}}
{{- $isWanted := and (eq (include "kvledger.storeSecret" .) $name) (ne (toString .Values.engines.storeSecret) $name) }}
{{- if or $isOurs (and $isWanted (not $found)) }}
# Without a cluster (helm template, Argo CD), each run draws another secret, which Kubernetes refuses as a change of this one.
# There, name a Secret of your own in engines.storeSecret.
apiVersion: v1
kind: Secret
{{ include "kvledger.metadata" (dict "top" . "role" "store-secret") }}
  annotations:
    {{- /* Other releases may use it, and a rollback to a chart without it must not lose it. */}}
    helm.sh/resource-policy: keep
immutable: true
data: {{ $found.data | default (dict "secret" (randBytes 32 | sha256sum | printf "%s\n" | b64enc)) | toJson }}
{{- end }}
{{- end }}
