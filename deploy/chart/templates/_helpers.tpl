{{/* Most of these templates take a dict with `top` (the chart's context) and `role` (master, owners or engines). */}}

{{/* The labels name no version, because a new label would restart the store and empty it. */}}
{{- define "kvledger.labels" -}}
{{ dict "app.kubernetes.io/name" "kvledger" "app.kubernetes.io/instance" .top.Release.Name "app.kubernetes.io/component" .role | toJson }}
{{- end }}

{{- define "kvledger.metadata" -}}
metadata:
  name: {{ .top.Release.Name }}-{{ .role }}
  namespace: {{ quote .top.Release.Namespace }}
  labels: {{ merge (include "kvledger.labels" . | fromJson) (.labels | default dict) | toJson }}
{{- end }}

{{/* In args and env, Kubernetes replaces $(NAME) with a variable, and $$ with $. */}}
{{- define "kvledger.text" -}}
{{ replace "$" "$$" . | quote }}
{{- end }}

{{/* Whether a role has pods. Takes the role's values. Without `replicas`, an autoscaler chooses the number. */}}
{{- define "kvledger.runs" -}}
{{- if or (kindIs "invalid" .replicas) .replicas }}true{{ end }}
{{- end }}

{{/* Whether the release has this role. Takes `top` and `role`. */}}
{{- define "kvledger.has" -}}
{{- $values := .top.Values }}
{{- $roles := dict "master" (not $values.master.address) "owners" (include "kvledger.runs" $values.owners) "engines" (or (include "kvledger.runs" $values.engines) $values.engines.model) }}
{{- if and (ne (toString $values.enabled) "false") (get $roles .role) }}true{{ end }}
{{- end }}

{{/* A quantity of Kubernetes, such as 500m or 8Gi, as a plain number. */}}
{{- define "kvledger.number" -}}
{{- $text := kindIs "string" . | ternary . (toJson .) }}
{{- $unit := regexFind "[A-Za-z]*$" $text }}
{{- $scales := dict "" 1 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50 }}
{{- if not (hasKey $scales $unit) }}{{ fail (printf "a resource or a sizeLimit is %q; use a unit of Kubernetes, as in 500m or 8Gi" $text) }}{{ end }}
{{- mulf (trimSuffix $unit $text) (get $scales $unit) }}
{{- end }}

{{- define "kvledger.budget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "kvledger.metadata" . }}
spec:
  selector:
    matchLabels: {{ include "kvledger.labels" . }}
  maxUnavailable: {{ int (get .top.Values .role).maxUnavailable }}
  unhealthyPodEvictionPolicy: AlwaysAllow
{{- end }}

{{/* Settings as variables, so that `kvledger doctor` in the pod sees them. The chart's own settings (`settings`) are the weakest. */}}
{{- define "kvledger.settings" -}}
{{- $values := .top.Values }}
{{- $own := get $values .role }}
{{- $master := $values.master.address | default (printf "%s-master.%s.svc:50051" .top.Release.Name .top.Release.Namespace) }}
{{- $chart := merge (dict "master_server_address" $master) .settings }}
{{- if $values.rdma.enabled }}{{ $_ := set $chart "protocol" "rdma" }}{{ end }}
{{- if $values.sharedMemory }}{{ $_ := set $chart "embedded_dir" "/run/kvledger" }}{{ end }}
{{- $named := list }}
{{- range $own.env }}{{ $named = append $named .name }}{{ end }}
{{- /* kvledger's variables would win over Mooncake's. */}}
{{- range $variable, $name := dict "MOONCAKE_MASTER" "master_server_address" "MOONCAKE_PROTOCOL" "protocol" "MOONCAKE_GLOBAL_SEGMENT_SIZE" "global_segment_size" }}
  {{- if has $variable $named }}{{ $_ := unset $chart $name }}{{ end }}
{{- end }}
{{- $variables := dict }}
{{- range list $chart $values.settings $own.settings }}
  {{- range $name, $value := . }}{{ $_ := set $variables (print "KVLEDGER_" (upper $name)) $value }}{{ end }}
{{- end }}
{{- /* The image may be older than the chart. It would refuse a setting that it does not know, but it ignores such a default. */}}
{{- range $name, $value := .defaults }}
  {{- $variable := print "KVLEDGER_" (upper $name) }}
  {{- /* null removes a default, but an engine cannot start without store_secret. */}}
  {{- if or (not (hasKey $variables $variable)) (eq $name "store_secret") }}{{ $_ := set $variables (print "DEFAULT_" $variable) $value }}{{ end }}
{{- end }}
{{- include "kvledger.fitDisk" (dict "top" .top "role" .role "variables" $variables) }}
{{- include "kvledger.fitSecret" (dict "own" $own "variables" $variables "named" $named) }}
{{- range $named }}{{ $_ := unset $variables . }}{{ end }}
{{- /* With IPVS a Service's address belongs to the node, so the route to the master would not give the node's own address. */}}
{{- if and $values.hostNetwork (not (has "MOONCAKE_LOCAL_HOSTNAME" $named)) }}
- {name: MOONCAKE_LOCAL_HOSTNAME, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
{{- end }}
{{- range $name, $value := $variables }}
{{- if not (kindIs "invalid" $value) }}
- name: {{ $name }}
  value: {{ include "kvledger.text" (kindIs "string" $value | ternary $value (toJson $value)) }}
{{- end }}
{{- end }}
{{- end }}

{{/* The fields of a pod that let it run on the engines' nodes, in JSON. Takes the values of the engines. */}}
{{- define "kvledger.nodesOfEngines" -}}
{{- $fields := pick . "nodeSelector" "tolerations" }}
{{- /* An anti-affinity that keeps engines apart would also keep an owner from them. */}}
{{- with (.affinity).nodeAffinity }}{{ $_ := set $fields "affinity" (dict "nodeAffinity" .) }}{{ end }}
{{- /* Many clusters add this toleration to each pod that asks for a GPU. */}}
{{- $gpu := dict "key" "nvidia.com/gpu" "operator" "Exists" "effect" "NoSchedule" }}
{{- if .gpus }}{{ $_ := set $fields "tolerations" (append (.tolerations | default list) $gpu) }}{{ end }}
{{- toJson $fields }}
{{- end }}

{{/* The selector and the pod of a Deployment. It also takes `args`, `settings`, `defaults`, `resources`, `storeSecret` and `stopSeconds`.
     It ends inside the container, so the caller adds ports and probes. */}}
{{- define "kvledger.pod" -}}
{{- $values := .top.Values }}
{{- $own := get $values .role }}
{{- $transfers := ne .role "master" }}
{{- $resources := include "kvledger.resources" . }}
{{- $security := include "kvledger.security" . | fromJson }}
{{- $copy := dict }}
{{- with .storeSecret }}
  {{- $copy = include "kvledger.storeSecretCopy" (dict "top" $.top "role" $.role "name" . "resources" (fromJson $resources) "security" $security.container) | fromJson }}
{{- end }}
{{- $shares := and $transfers $values.sharedMemory }}
{{- if and $shares $values.restricted }}{{ fail "Pod Security's level restricted forbids the hostPath of sharedMemory; turn off one of the two values" }}{{ end }}
{{- if and $shares $values.rdma.enabled }}{{ fail "sharedMemory works only with tcp; turn off sharedMemory or rdma.enabled" }}{{ end }}
{{- $needsShm := true }}
{{- range $own.volumeMounts }}{{ if eq (clean (.mountPath | default "")) "/dev/shm" }}{{ $needsShm = false }}{{ end }}{{ end }}
{{- $needsDigests := and (eq .role "engines") (isAbs $values.engines.model) (not (include "kvledger.lastingDigests" $values.engines)) }}
{{- $hidesGpus := and (ne .role "engines") (not (contains "nvidia.com/" $resources)) }}
{{- range $own.env }}{{ if eq .name "NVIDIA_VISIBLE_DEVICES" }}{{ $hidesGpus = false }}{{ end }}{{ end -}}
selector:
  matchLabels: {{ include "kvledger.labels" . }}
template:
  metadata:
    labels: {{ merge (include "kvledger.labels" . | fromJson) ($own.podLabels | default dict) ($own.labels | default dict) | toJson }}
    {{- with merge dict ($own.podAnnotations | default dict) ($own.annotations | default dict) }}
    annotations: {{ toJson . }}
    {{- end }}
  spec:
    {{- /* A Service named vllm would set VLLM_PORT. */}}
    enableServiceLinks: false
    {{- /* Like `docker run --init`: the pod's first process reaps processes that have ended. */}}
    shareProcessNamespace: true
    automountServiceAccountToken: {{ not (empty $own.serviceAccountName) }}
    terminationGracePeriodSeconds: {{ .stopSeconds }}
    {{- if and $transfers $values.hostNetwork }}
    hostNetwork: true
    dnsPolicy: ClusterFirstWithHostNet
    {{- end }}
    {{- with $values.imagePullSecrets }}
    imagePullSecrets:
      {{- range . }}
      - {{ kindIs "string" . | ternary (dict "name" .) . | toJson }}
      {{- end }}
    {{- end }}
    {{- $fields := and $shares (eq .role "owners") | default false | ternary (include "kvledger.nodesOfEngines" $values.engines | fromJson) dict }}
    {{- range $key, $value := pick $own "nodeSelector" "tolerations" "affinity" "priorityClassName" "runtimeClassName" "serviceAccountName" }}
      {{- $_ := set $fields $key $value }}
    {{- end }}
    {{- range $key, $value := $fields }}
    {{ $key }}: {{ toJson $value }}
    {{- end }}
    {{- with $security.pod }}
    securityContext: {{ toJson . }}
    {{- end }}
    {{- if and (eq .role "owners") (not $shares) }}
    {{- /* Owners on one node would share its network card. */}}
    topologySpreadConstraints:
      - topologyKey: kubernetes.io/hostname
        maxSkew: 1
        whenUnsatisfiable: ScheduleAnyway
        labelSelector:
          matchLabels: {{ include "kvledger.labels" . }}
    {{- end }}
    volumes:
      {{- if $needsShm }}
      - {name: kvledger-shm, emptyDir: {medium: Memory}}
      {{- end }}
      {{- if $shares }}
      - {name: kvledger-socket, hostPath: {path: /run/kvledger/{{ .top.Release.Namespace }}, type: DirectoryOrCreate}}
      {{- end }}
      {{- if $needsDigests }}
      - {name: kvledger-digests, emptyDir: {}}
      {{- end }}
      {{- with $own.diskClaim }}
      - {name: kvledger-disk, persistentVolumeClaim: {claimName: {{ quote . }}}}
      {{- end }}
      {{- with $own.secret }}
      - {{ include "kvledger.secretVolume" . }}
      {{- end }}
      {{- range concat ($copy.volumes | default list) ($own.volumes | default list) }}
      - {{ toJson . }}
      {{- end }}
    {{- if or $copy $own.initContainers }}
    initContainers:
      {{- with $copy.container }}
      - {{ toJson . }}
      {{- end }}
      {{- range $own.initContainers }}
      - {{ merge (deepCopy .) ($values.restricted | default false | ternary (dict "securityContext" $security.container) dict) | toJson }}
      {{- end }}
    {{- end }}
    containers:
      - name: {{ trimSuffix "s" .role }}
        {{- include "kvledger.image" . | trim | nindent 8 }}
        args:
          {{- include "kvledger.args" . | trim | nindent 10 }}
        {{- with $own.envFrom }}
        envFrom: {{ toJson . }}
        {{- end }}
        {{- if or $transfers $hidesGpus $own.env }}
        env:
          {{- if $hidesGpus }}
          {{- /* Where NVIDIA's runtime is the default, a CUDA image that asks for no GPU sees all GPUs. */}}
          - {name: NVIDIA_VISIBLE_DEVICES, value: void}
          {{- end }}
          {{- if $transfers }}{{ include "kvledger.settings" . | trim | nindent 10 }}{{ end }}
          {{- range $own.env }}
          - {{ toJson . }}
          {{- end }}
        {{- end }}
        resources: {{ $resources }}
        securityContext: {{ toJson $security.container }}
        volumeMounts:
          {{- if $needsShm }}
          - {name: kvledger-shm, mountPath: /dev/shm}
          {{- end }}
          {{- if $shares }}
          - {name: kvledger-socket, mountPath: /run/kvledger}
          {{- end }}
          {{- if $needsDigests }}
          - {name: kvledger-digests, mountPath: {{ include "kvledger.digestsPath" . }}}
          {{- end }}
          {{- if $own.diskClaim }}
          - {name: kvledger-disk, mountPath: {{ include "kvledger.claimPath" . }}}
          {{- end }}
          {{- if $own.secret }}
          - {name: kvledger-secret, mountPath: {{ include "kvledger.secretFolder" . }}, readOnly: true}
          {{- end }}
          {{- if $copy }}
          - {name: kvledger-store-secret, mountPath: {{ include "kvledger.storeSecretFolder" . }}, readOnly: true}
          {{- end }}
          {{- range $own.volumeMounts }}
          - {{ toJson . }}
          {{- end }}
{{- end }}
