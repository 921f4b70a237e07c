{{/* The disk of engines and owners. docs/guides/kubernetes.md#disks explains the rules. */}}

{{/* The volume of a role in which a folder lies, in JSON; {} if there is none. Takes the role's values (`own`) and `folder`. */}}
{{- define "kvledger.volumeOf" -}}
{{- $folder := regexReplaceAll "^file:(//(localhost)?)?" (toString .folder) "" | clean }}
{{- $innermost := dict "name" "" "path" "" }}
{{- range .own.volumeMounts }}
  {{- $path := clean (.mountPath | default "") }}
  {{- if and (hasPrefix (print $path "/") (print $folder "/")) (gt (len $path) (len $innermost.path)) }}
    {{- $innermost = dict "name" .name "path" $path }}
  {{- end }}
{{- end }}
{{- $volume := dict }}
{{- range .own.volumes }}{{ if eq .name $innermost.name }}{{ $volume = . }}{{ end }}{{ end }}
{{- toJson $volume }}
{{- end }}

{{/* A size of kvledger as a plain number. Unlike in Kubernetes, G and GB are powers of 1024, too. */}}
{{- define "kvledger.bytes" -}}
{{- $text := kindIs "string" . | ternary . (toJson .) | lower | nospace }}
{{- $unit := regexFind "[a-z]*$" $text }}
{{- $scales := dict "k" 0x1p10 "m" 0x1p20 "g" 0x1p30 "t" 0x1p40 }}
{{- mulf (trimSuffix $unit $text) (get $scales (trunc 1 $unit) | default 1) }}
{{- end }}

{{/* Gives `variables`, the settings of a role, their disk. Takes `top`, `role` and `variables`, and writes no text. */}}
{{- define "kvledger.fitDisk" -}}
{{- $own := get .top.Values .role }}
{{- $variables := .variables }}
{{- $isEngine := eq .role "engines" }}
{{- $given := dict }}
{{- range $name, $value := $own.settings }}{{ $_ := set $given (print "KVLEDGER_" (upper $name)) $value }}{{ end }}
{{- range $own.env }}{{ $_ := set $given .name .value }}{{ end }}

{{- /* Only engines have a disk tier, and only owners have Mooncake's SSD tier. */}}
{{- $remedy := "use engines.settings.disk_dir for the engines' disk tier, or owners.settings.ssd_tier_dir for Mooncake's SSD tier" }}
{{- with (.top.Values.settings).disk_dir }}
  {{- fail (printf "settings.disk_dir is %v, but only engines have this setting; %s" . $remedy) }}
{{- end }}
{{- if $isEngine }}
  {{- $_ := unset $variables "KVLEDGER_SSD_TIER_DIR" }}
  {{- if and $own.diskClaim (not (hasKey $given "KVLEDGER_DISK_DIR")) }}
    {{- $_ := set $variables "KVLEDGER_DISK_DIR" (include "kvledger.claimPath" .) }}
  {{- end }}
{{- else if $given.KVLEDGER_DISK_DIR }}
  {{- fail (printf "the owners' disk_dir is %v, but only engines have this setting; %s" $given.KVLEDGER_DISK_DIR $remedy) }}
{{- end }}

{{- /* Kubernetes evicts a pod whose emptyDir exceeds its limit, and the pod cannot see that limit. */}}
{{- $setting := $isEngine | ternary "KVLEDGER_DISK_DIR" "KVLEDGER_SSD_TIER_DIR" }}
{{- $folder := get $given $setting | default (get $variables $setting) }}
{{- $volume := include "kvledger.volumeOf" (dict "own" $own "folder" $folder) | fromJson }}
{{- $limit := include "kvledger.number" (($volume.emptyDir).sizeLimit | default 0) | float64 }}
{{- if $limit }}
  {{- /* The engines' folder may be 5 % above its size. The size of an owner's disk includes such a margin. */}}
  {{- $fittingMiB := divf (mulf $limit 0.9) 0x1p20 | floor | int }}
  {{- $allowed := $isEngine | ternary (mulf $limit 0.9) $limit }}
  {{- $size := $given.KVLEDGER_DISK_SIZE | default $variables.KVLEDGER_DISK_SIZE }}
  {{- $tooLarge := gt (include "kvledger.bytes" ($size | default 0) | float64) $allowed }}
  {{- $where := printf "the emptyDir %q of the %s has a sizeLimit of %v" $volume.name .role $volume.emptyDir.sizeLimit }}
  {{- if lt $fittingMiB 16 }}
    {{- fail (printf "%s, which is too small for a disk; raise sizeLimit to at least 18Mi" $where) }}
  {{- else if and $tooLarge (or (not $isEngine) $given.KVLEDGER_DISK_SIZE) }}
    {{- fail (printf "disk_size is %v, but %s; remove disk_size, lower it to %dMiB, or raise sizeLimit" $size $where $fittingMiB) }}
  {{- else if or $tooLarge (not $size) }}
    {{- /* A common disk_size that is too large for the engines may be right for the owners. */}}
    {{- $_ := set $variables "KVLEDGER_DISK_SIZE" (printf "%dMiB" $fittingMiB) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Where engines mount `diskClaim`. The folder is the volume's top, because fsGroup gives the group its rights there. */}}
{{- define "kvledger.claimPath" -}}
/var/cache/kvledger-claim
{{- end }}

{{/* A folder for the digests of checkpoints that outlives an engine's pod; nothing if it has no such volume. Takes its values.
     Without these digests, each new pod reads all weights once more. */}}
{{- define "kvledger.lastingDigests" -}}
{{- $folder := "" }}
{{- range list .model ((.settings).disk_dir | default "") }}
  {{- $volume := include "kvledger.volumeOf" (dict "own" $ "folder" .) | fromJson }}
  {{- $source := $volume.persistentVolumeClaim | default $volume.hostPath | default $volume.nfs }}
  {{- $path := regexReplaceAll "^file:(//(localhost)?)?" (toString .) "" | clean }}
  {{- range $.volumeMounts }}
    {{- $holds := and (eq .name ($volume.name | default "")) (hasPrefix (print (clean .mountPath) "/") (print $path "/")) }}
    {{- if and $holds $source (not $source.readOnly) (not .readOnly) }}{{ $folder = clean .mountPath }}{{ end }}
  {{- end }}
{{- end }}
{{- if .diskClaim }}{{ $folder = include "kvledger.claimPath" . }}{{ end }}
{{- with $folder }}{{ . }}/.kvledger-digests{{ end }}
{{- end }}

{{/* Where other engines mount an emptyDir for these digests, which outlives a restart of the container. */}}
{{- define "kvledger.digestsPath" -}}
/var/cache/kvledger-digests
{{- end }}
