{{- define "kvd.selector" -}}
app.kubernetes.io/name: kvd
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The labels of a component's pods. The argument is (list $ COMPONENT). */}}
{{- define "kvd.component" -}}
{{ include "kvd.selector" (first .) }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The metadata of an object. The argument is (list $ SUFFIX_OF_ITS_NAME). */}}
{{- define "kvd.metadata" -}}
{{- $ := first . -}}
name: {{ $.Release.Name }}{{ last . }}
namespace: {{ $.Release.Namespace }}
labels:
  {{- include "kvd.selector" $ | nindent 2 }}
  app.kubernetes.io/managed-by: {{ $.Release.Service }}
  helm.sh/chart: {{ $.Chart.Name }}-{{ $.Chart.Version | replace "+" "_" }}
{{- end }}

{{/* Only a released chart has an appVersion, and so an image of its own. */}}
{{- define "kvd.image" -}}
{{ .Values.image | default (print "ghcr.io/kvd-io/kvd:" (replace "+" "_" .Chart.AppVersion)) | quote }}
{{- end }}

{{/* The name of the servers' service. All nodes are verified under it, because the address of a cache
node changes with its pod. */}}
{{- define "kvd.serverName" -}}
{{ .Release.Name }}.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "kvd.domain" -}}
{{ include "kvd.serverName" . }}.{{ .Values.clusterDomain }}
{{- end }}

{{/* The addresses of the first three servers. A full list would change when the cluster is scaled,
which would restart every pod. */}}
{{- define "kvd.seeds" -}}
{{- range $i := until (min 3 .Values.servers.replicas | int) -}}
{{ if $i }},{{ end }}{{ $.Release.Name }}-{{ $i }}.{{ include "kvd.domain" $ }}:7400
{{- end }}
{{- end }}

{{/* The name of the release's directories on a host. */}}
{{- define "kvd.hostDir" -}}
kvd.{{ .Release.Namespace }}.{{ .Release.Name }}
{{- end }}

{{- define "kvd.shmVolume" -}}
{ name: shm, hostPath: { path: /run/{{ include "kvd.hostDir" . }}/shm, type: DirectoryOrCreate } }
{{- end }}

{{- define "kvd.tlsSecret" -}}
{{ .Values.credentialsSecret | default (print .Release.Name "-tls") }}
{{- end }}

{{- define "kvd.rootSecret" -}}
{{ .Values.credentialsSecret | default (print .Release.Name "-root") }}
{{- end }}

{{/* The volume "credentials", with the CA's certificate and the given files. The argument is
(list $ FILE...). */}}
{{- define "kvd.credentialsVolume" -}}
{{- $ := first . -}}
name: credentials
projected:
  defaultMode: 0440
  sources:
    {{- range prepend (rest .) "ca.crt" }}
    - secret:
        name: {{ include (ternary "kvd.rootSecret" "kvd.tlsSecret" (eq . "root.token")) $ | quote }}
        items: [{ key: {{ . }}, path: {{ . }} }]
    {{- end }}
{{- end }}

{{/* What a client needs to verify the nodes, if it mounts that volume. */}}
{{- define "kvd.clientEnv" -}}
- { name: KVD_CA, value: /etc/kvd/credentials/ca.crt }
- { name: KVD_SERVER_NAME, value: {{ include "kvd.serverName" . }} }
{{- end }}

{{/* The settings that all pods have. The argument is (list $ VALUES_OF_THE_COMPONENT). */}}
{{- define "kvd.pod" -}}
{{- $ := first . -}}
# Service links could define KVD_* variables, which kvd would read as settings.
enableServiceLinks: false
imagePullSecrets: {{ toJson $.Values.imagePullSecrets }}
{{- range $key, $value := pick (last .) "nodeSelector" "tolerations" "priorityClassName" }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}

{{/* The annotations of a pod that reads or serves values. The argument has the values of its component. */}}
{{- define "kvd.annotations" -}}
{{- $annotations := deepCopy (.podAnnotations | default dict) }}
{{- with .rdma.network }}
  {{- $_ := set $annotations "k8s.v1.cni.cncf.io/networks" . }}
{{- end }}
{{- toJson $annotations }}
{{- end }}

{{/* The limits that get such a pod its device and its huge pages. The argument is the same. */}}
{{- define "kvd.deviceLimits" -}}
{{- $limits := dict }}
{{- with .rdma.resource }}
  {{- $_ := set $limits . $.rdma.count }}
{{- end }}
{{- with .hugePages }}
  {{- $_ := set $limits "hugepages-2Mi" . }}
{{- end }}
{{- toJson $limits }}
{{- end }}

{{/* Not empty if the values give RDMA devices only to other components. A pod can see its host's devices even if it
may not use them, which health would report. The argument is (list $ VALUES_OF_THE_COMPONENT). */}}
{{- define "kvd.withoutRDMA" -}}
{{- $all := (first .).Values }}
{{- if and (not (last .).rdma.resource) (or $all.servers.rdma.resource $all.cache.rdma.resource $all.csi.rdma.resource) }}true{{ end }}
{{- end }}

{{/* A size such as 8Gi in MiB. */}}
{{- define "kvd.mebibytes" -}}
{{ mul (regexFind "^[0-9]+" . | int64) (get (dict "Mi" 1 "Gi" 1024 "Ti" 1048576) (trunc -2 .)) }}
{{- end }}

{{- define "kvd.network" -}}
hostNetwork: {{ .Values.hostNetwork }}
dnsPolicy: ClusterFirstWithHostNet
{{- end }}

{{- define "kvd.unprivilegedPod" -}}
runAsNonRoot: true
runAsUser: 7400
runAsGroup: 7400
fsGroup: 7400
fsGroupChangePolicy: OnRootMismatch
seccompProfile: { type: RuntimeDefault }
{{- end }}

{{- define "kvd.unprivilegedContainer" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: { drop: [ALL] }
{{- end }}
