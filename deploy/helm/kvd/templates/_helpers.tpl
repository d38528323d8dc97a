{{- define "kvd.selector" -}}
app.kubernetes.io/name: kvd
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "kvd.metadata" -}}
name: {{ .Release.Name }}
namespace: {{ .Release.Namespace }}
labels:
  {{- include "kvd.selector" . | nindent 2 }}
  app.kubernetes.io/managed-by: {{ .Release.Service }}
  helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version | replace "+" "_" }}
{{- end }}

{{- define "kvd.domain" -}}
{{ .Release.Name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The addresses of the first three pods. A full list would change when the cluster is scaled,
which would restart every pod. */}}
{{- define "kvd.seeds" -}}
{{- range $i := until (min 3 .Values.replicas | int) -}}
{{ if $i }},{{ end }}{{ $.Release.Name }}-{{ $i }}.{{ include "kvd.domain" $ }}:7400
{{- end }}
{{- end }}

{{- define "kvd.shmDir" -}}
{{ .Values.shm.hostPath | default (printf "/run/kvd/%s/%s" .Release.Namespace .Release.Name) }}
{{- end }}
