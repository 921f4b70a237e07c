{{/* The secret that encrypts the store's memory (`store_secret`). docs/guides/kubernetes.md#the-stores-secret explains it. */}}

{{/* The name of the Secret that the chart creates. Takes the chart's context. */}}
{{- define "kvledger.ownStoreSecret" -}}
{{ .Release.Name }}-store-secret
{{- end }}

{{/* The variables that the values give the engines, in JSON. Takes the chart's values. */}}
{{- define "kvledger.givenToEngines" -}}
{{- $given := dict }}
{{- range list .settings .engines.settings }}
  {{- range $name, $value := . }}{{ $_ := set $given (print "KVLEDGER_" (upper $name)) (kindIs "invalid" $value | ternary "" (toString $value)) }}{{ end }}
{{- end }}
{{- range .engines.env }}{{ $_ := set $given .name (.valueFrom | default .value | default "" | toString) }}{{ end }}
{{- toJson $given }}
{{- end }}

{{/* The Secret that the engines use, or "off". Empty if they have a secret's file of their own. Takes the chart's context. */}}
{{- define "kvledger.storeSecret" -}}
{{- $own := .Values.engines }}
{{- /* After `helm upgrade --reuse-values` from a chart without this value, the value is missing. YAML reads off as false. */}}
{{- $choice := eq (toString $own.storeSecret) "false" | ternary "off" ($own.storeSecret | default "auto") }}
{{- $given := include "kvledger.givenToEngines" .Values | fromJson }}
{{- $args := toJson $own.args }}
{{- $hasEngines := include "kvledger.has" (dict "top" . "role" "engines") }}
{{- $master := $given.KVLEDGER_MASTER_SERVER_ADDRESS | default $given.MOONCAKE_MASTER }}
{{- $ownMaster := printf `(^| )%s-master(\.%s(\.svc[^: ]*)?)?:` .Release.Name .Release.Namespace }}
{{- $otherMaster := .Values.master.address | default (and $master (not (regexMatch $ownMaster $master)) $master) }}
{{- /* A disk tier or a second store makes every transfer staged. */}}
{{- $isDirect := and (eq ($given.KVLEDGER_TRANSFER_MODE | default "") "direct") (not (or $own.diskClaim $given.KVLEDGER_DISK_DIR (contains " to " (print $master $otherMaster)))) }}
{{- $doWithout := "store plain KV, which anyone who reaches the store can read and forge, with `--set engines.storeSecret=off`" }}
{{- if or $given.KVLEDGER_STORE_SECRET (contains "store_secret" $args) }}
  {{- if ne $choice "auto" }}
    {{- fail (printf "engines.storeSecret is %q, but settings, engines.env or engines.args have store_secret, too; remove one of the two" $choice) }}
  {{- end }}
{{- else if or $own.secret $given.KVLEDGER_SECRET_FILE (contains "secret_file" $args) }}
  {{- /* secret_file encrypts the store's memory, too. */}}
{{- else if eq $choice "off" }}
  {{- $choice }}
{{- else if and $hasEngines $isDirect }}
  {{- fail (printf "transfer_mode is direct, and direct transfers cannot be encrypted. Either use `--set engines.settings.transfer_mode=staged`, or %s" $doWithout) }}
{{- else if ne $choice "auto" }}
  {{- $choice }}
{{- else if not $otherMaster }}
  {{- include "kvledger.ownStoreSecret" . }}
{{- else if $hasEngines }}
  {{- fail (printf "the engines use the master %s of another deployment, and engines share KV only if they have the same secret. Either name the Secret that all engines of that store use, with `--set engines.storeSecret=NAME` (the release that runs the master has created RELEASE-store-secret; for a new one, run `kvledger secret new FILE` and `kubectl create secret generic NAME --from-file=secret=FILE`), or %s" $otherMaster $doWithout) }}
{{- end }}
{{- end }}

{{/* Where an engine finds its copy of the Secret. */}}
{{- define "kvledger.storeSecretFolder" -}}
/etc/kvledger-store-secret
{{- end }}

{{/* The `volumes` that hold the Secret and its copy, and the init `container` that makes the copy, in JSON.
     Takes `top`, `role`, the Secret's `name`, and the `resources` and `security` of the engine's container.

     A Secret's file belongs to root, and the chart cannot know the image's user. An fsGroup would let that user read the file, but
     would also change the group of every file in the operator's volumes. So only this container sees the Secret itself, with mode
     0444 (292), and the engine gets a copy that only its user can read. */}}
{{- define "kvledger.storeSecretCopy" -}}
{{- $folder := include "kvledger.storeSecretFolder" . }}
{{- $source := dict "secretName" .name "items" (list (dict "key" "secret" "path" "secret")) "defaultMode" 292 }}
{{- $volumes := list (dict "name" "kvledger-store-secret-source" "secret" $source) (dict "name" "kvledger-store-secret" "emptyDir" (dict "medium" "Memory")) }}
{{- $container := include "kvledger.image" . | fromYaml }}
{{- $_ := set $container "name" "kvledger-store-secret" }}
{{- $_ := set $container "command" (list "install" "-m" "0400" (print $folder "-source/secret") (print $folder "/secret")) }}
{{- $_ := set $container "volumeMounts" (list (dict "name" "kvledger-store-secret-source" "mountPath" (print $folder "-source") "readOnly" true) (dict "name" "kvledger-store-secret" "mountPath" $folder)) }}
{{- $_ := set $container "securityContext" .security }}
{{- /* A namespace's quota demands these of each container. They add nothing to the pod's total. */}}
{{- $resources := dict }}
{{- range $kind, $amounts := .resources }}{{ with pick ($amounts | default dict) "cpu" "memory" }}{{ $_ := set $resources $kind . }}{{ end }}{{ end }}
{{- $_ := set $container "resources" $resources }}
{{- toJson (dict "volumes" $volumes "container" $container) }}
{{- end }}
