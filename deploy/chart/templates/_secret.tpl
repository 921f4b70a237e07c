{{/* The Secret that encrypts the engines' objects in every tier (`secret_file`). docs/guides/security.md explains it. */}}

{{- define "kvledger.secretFolder" -}}
/etc/kvledger-secret
{{- end }}

{{/* The volume of `engines.secret`, in JSON. Its file belongs to root and to the pod's fsGroup. Mode 288 is 0440. */}}
{{- define "kvledger.secretVolume" -}}
{{- $file := dict "key" (.key | default "secret") "path" "secret" }}
{{- dict "name" "kvledger-secret" "secret" (dict "secretName" .name "items" (list $file) "defaultMode" 288) | toJson }}
{{- end }}

{{/* Gives `variables`, the settings of a role, the mounted file. Takes the role's values (`own`), `variables`, and the names in
     `env` (`named`). It writes no text. */}}
{{- define "kvledger.fitSecret" -}}
{{- if .own.secret }}
  {{- /* Another path, or an empty path, would leave the Secret unused without a word. */}}
  {{- if or (hasKey .variables "KVLEDGER_SECRET_FILE") (has "KVLEDGER_SECRET_FILE" .named) }}
    {{- fail (printf "engines.secret names the Secret %q, but settings or engines.env have secret_file, too; remove one of the two" .own.secret.name) }}
  {{- end }}
  {{- $_ := set .variables "KVLEDGER_SECRET_FILE" (print (include "kvledger.secretFolder" .) "/secret") }}
{{- end }}
{{- end }}
