{{/* The parts of a container that users write in several forms. Each template takes `top` and `role`. */}}

{{/* `args` of a role as a list of texts, in JSON. */}}
{{- define "kvledger.ownArgs" -}}
{{- $texts := list }}
{{- range (get .top.Values .role).args }}
  {{- if and (not (kindIs "string" .)) (regexMatch "^--.*(revision|name|key)$" (last $texts | default "")) }}
    {{- fail (printf "%s.args has the number %v after %s, and YAML reads 1.10 as 1.1; put it in quotes" $.role . (last $texts)) }}
  {{- end }}
  {{- $texts = append $texts (kindIs "string" . | ternary . (toJson .)) }}
{{- end }}
{{- toJson $texts }}
{{- end }}

{{/* A container's `args`. $(NAME) stands for a variable of `env` or `envFrom`, and $$(NAME) for the text $(NAME). */}}
{{- define "kvledger.args" -}}
{{- $own := get .top.Values .role }}
{{- $named := list }}
{{- range $own.env }}{{ $named = append $named .name }}{{ end }}
{{- $option := "" }}
{{- range .args }}
  {{- if hasPrefix "-" . }}{{ $option = . }}{{ end }}
  {{- /* A Secret of envFrom may lack the name, and then the key would be a text that everybody knows. */}}
  {{- $isKey := regexMatch "^--api[-_]key" $option }}
  {{- $isWhole := regexMatch `^(-[^=]*=)?\$\([A-Z_][A-Z0-9_]*\)$` . }}
  {{- $text := "" }}
  {{- range regexFindAll `\$?\$\([\w.-]+\)|[^$]+|\$` . -1 }}
    {{- $name := trimAll "$()" . }}
    {{- if regexMatch `^\$\$\(` . }}
      {{- $text = print $text . }}
    {{- else if not (hasPrefix "$(" .) }}
      {{- $text = print $text (replace "$" "$$" .) }}
    {{- else if or (has $name $named) (and $own.envFrom (not $isKey)) }}
      {{- $text = print $text . }}
    {{- else if or $isKey $isWhole }}
      {{- fail (printf "%s.args has %s, but %s.env has no %s; add the variable, or write $%s for this very text" $.role . $.role $name .) }}
    {{- else }}
      {{- $text = print $text "$" . }}
    {{- end }}
  {{- end }}
- {{ quote $text }}
{{- end }}
{{- end }}

{{/* `image` and `imagePullPolicy` of a container. A role's image may name only what differs, such as the tag. */}}
{{- define "kvledger.image" -}}
{{- $common := .top.Values.image }}
{{- $image := (get .top.Values .role).image | default $common }}
{{- if kindIs "map" $image }}
  {{- if kindIs "map" $common }}
    {{- $other := or (hasKey $image "tag") (hasKey $image "repository") }}
    {{- $image = merge (deepCopy $image) ($other | ternary (omit $common "digest") $common) }}
  {{- end }}
  {{- $name := list $image.registry (required "image.repository is empty; name your build" $image.repository) | compact | join "/" }}
  {{- with $image.tag }}{{ $name = print $name ":" (kindIs "string" . | ternary . (toJson .)) }}{{ end }}
  {{- with $image.digest }}{{ $name = print $name "@" . }}{{ end }}
image: {{ quote $name }}
  {{- with $image.pullPolicy }}
imagePullPolicy: {{ . }}
  {{- end }}
{{- else }}
image: {{ required "image is empty; name your build of the Dockerfile's target serve" $image | quote }}
{{- end }}
{{- end }}

{{/* A container's `resources`, in JSON. It also takes the chart's own `resources`. */}}
{{- define "kvledger.resources" -}}
{{- $values := .top.Values }}
{{- $resources := merge (deepCopy ((get $values .role).resources | default dict)) (.resources | default dict) }}
{{- if and (ne .role "master") $values.rdma.enabled }}
  {{- if not $values.rdma.resources }}
    {{- fail "rdma.resources is empty, so the pods would get no RDMA device; name the resource of your device plugin" }}
  {{- end }}
  {{- $resources = merge $resources (dict "limits" (deepCopy $values.rdma.resources)) }}
{{- end }}
{{- /* Kubernetes refuses a request above its limit, and whoever sets only limits has not chosen the default requests. */}}
{{- range $name, $limit := pick ($resources.limits | default dict) "cpu" "memory" }}
  {{- $request := get ($resources.requests | default dict) $name | default 0 }}
  {{- if gt (include "kvledger.number" $request | float64) (include "kvledger.number" $limit | float64) }}
    {{- $_ := set $resources.requests $name $limit }}
  {{- end }}
{{- end }}
{{- toJson $resources }}
{{- end }}

{{/* The security contexts of the `pod` and of its `container`, in JSON. Each field goes where Kubernetes wants it. */}}
{{- define "kvledger.security" -}}
{{- $values := .top.Values }}
{{- $own := get $values .role }}
{{- $given := mergeOverwrite dict (deepCopy ($own.podSecurityContext | default dict)) (deepCopy ($own.securityContext | default dict)) }}
{{- if $values.restricted }}
  {{- if $values.hostNetwork }}{{ fail "Pod Security's level restricted forbids hostNetwork; turn off one of the two values" }}{{ end }}
  {{- $given = merge $given (dict "runAsNonRoot" true "runAsUser" 1000 "seccompProfile" (dict "type" "RuntimeDefault")) }}
{{- end }}
{{- if or $own.diskClaim $own.secret }}
  {{- /* A new volume belongs to root, so another user needs a group that may write the claim and read the secret. */}}
  {{- if and $given.runAsUser (not (hasKey $given "fsGroup")) }}{{ $_ := set $given "fsGroup" ($given.runAsGroup | default $given.runAsUser) }}{{ end }}
  {{- /* By default, Kubernetes would visit every file of the folder at each start of a pod. */}}
  {{- if hasKey $given "fsGroup" }}{{ $given = merge $given (dict "fsGroupChangePolicy" "OnRootMismatch") }}{{ end }}
{{- end }}
{{- $container := dict "allowPrivilegeEscalation" ($given.privileged | default false) }}
{{- $capabilities := dict }}
{{- /* Root keeps its capabilities, because it may need them to read a volume. */}}
{{- if or $given.runAsNonRoot $given.runAsUser }}{{ $_ := set $capabilities "drop" (list "ALL") }}{{ end }}
{{- if and (ne .role "master") $values.rdma.enabled (not $values.restricted) }}{{ $_ := set $capabilities "add" (list "IPC_LOCK") }}{{ end }}
{{- with merge (deepCopy ($given.capabilities | default dict)) $capabilities }}{{ $_ := set $given "capabilities" . }}{{ end }}
{{- range $key := list "allowPrivilegeEscalation" "capabilities" "privileged" "procMount" "readOnlyRootFilesystem" }}
  {{- if hasKey $given $key }}{{ $_ := set $container $key (get $given $key) }}{{ $_ := unset $given $key }}{{ end }}
{{- end }}
{{- toJson (dict "pod" $given "container" $container) }}
{{- end }}
