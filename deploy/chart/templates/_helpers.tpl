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
{{- $variables := dict "KVLEDGER_MASTER_SERVER_ADDRESS" $master }}
{{- if $values.rdma.enabled }}{{ $_ := set $variables "KVLEDGER_PROTOCOL" "rdma" }}{{ end }}
{{- range list .settings $values.settings $own.settings }}
  {{- range $name, $value := . }}{{ $_ := set $variables (print "KVLEDGER_" (upper $name)) $value }}{{ end }}
{{- end }}
{{- $named := list }}
{{- range $own.env }}{{ $_ := unset $variables .name }}{{ $named = append $named .name }}{{ end }}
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

{{/* The selector and the pod of a Deployment. It also takes `args`, `settings`, `resources` and `stopSeconds`.
     It ends inside the container, so the caller adds ports and probes. */}}
{{- define "kvledger.pod" -}}
{{- $values := .top.Values }}
{{- $own := get $values .role }}
{{- $transfers := ne .role "master" }}
{{- $rdma := and $transfers $values.rdma.enabled }}
{{- $resources := merge (deepCopy ($own.resources | default dict)) (.resources | default dict) }}
{{- if $rdma }}
  {{- if not $values.rdma.resources }}
    {{- fail "rdma.resources is empty, so the pods would get no RDMA device; name the resource of your device plugin" }}
  {{- end }}
  {{- $resources = merge $resources (dict "limits" (deepCopy $values.rdma.resources)) }}
{{- end -}}
selector:
  matchLabels: {{ include "kvledger.labels" . }}
template:
  metadata:
    labels: {{ include "kvledger.labels" . }}
    {{- with $own.annotations }}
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
      - name: {{ quote . }}
      {{- end }}
    {{- end }}
    {{- range $key, $value := pick $own "nodeSelector" "tolerations" "affinity" "priorityClassName" "runtimeClassName" "serviceAccountName" "securityContext" }}
    {{ $key }}: {{ toJson $value }}
    {{- end }}
    {{- if eq .role "owners" }}
    {{- /* Owners on one node would share its network card. */}}
    topologySpreadConstraints:
      - topologyKey: kubernetes.io/hostname
        maxSkew: 1
        whenUnsatisfiable: ScheduleAnyway
        labelSelector:
          matchLabels: {{ include "kvledger.labels" . }}
    {{- end }}
    volumes:
      - {name: kvledger-shm, emptyDir: {medium: Memory}}
      {{- range $own.volumes }}
      - {{ toJson . }}
      {{- end }}
    containers:
      - name: {{ trimSuffix "s" .role }}
        image: {{ $own.image | default $values.image | required "image is empty; name your build of the Dockerfile's target serve" | quote }}
        args:
          {{- range .args }}
          - {{ include "kvledger.text" . }}
          {{- end }}
        {{- if or $transfers $own.env }}
        env:
          {{- if $transfers }}{{ include "kvledger.settings" . | trim | nindent 10 }}{{ end }}
          {{- range $own.env }}
          - {{ toJson . }}
          {{- end }}
        {{- end }}
        resources: {{ toJson $resources }}
        securityContext:
          allowPrivilegeEscalation: false
          {{- if $rdma }}
          capabilities: {add: [IPC_LOCK]}
          {{- end }}
        volumeMounts:
          - {name: kvledger-shm, mountPath: /dev/shm}
          {{- range $own.volumeMounts }}
          - {{ toJson . }}
          {{- end }}
{{- end }}
