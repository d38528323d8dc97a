{{- /* Rejects values that match the schema but cannot work. This file renders nothing. */}}
{{- with .Values }}

{{- /* The name is used for the service and, with an 11-character suffix, in a pod label. */}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,51}$" $.Release.Name) }}
  {{- fail "the release name must start with a letter and have at most 52 letters, digits and hyphens" }}
{{- end }}
{{- if not .image }}
  {{- fail "image is required: build deploy/Dockerfile, push it, and pass --set image=REGISTRY/kvd:TAG" }}
{{- end }}
{{- if not (or .credentialsSecret .insecure) }}
  {{- fail (printf `credentialsSecret is required unless insecure=true. Run these commands, then pass --set credentialsSecret=kvd-credentials:
  kvctl cert node '*.%s' localhost 127.0.0.1
  kubectl -n %s create secret generic kvd-credentials --from-file certs/node` (include "kvd.domain" $) $.Release.Namespace) }}
{{- end }}
{{- if and .credentialsSecret .insecure }}
  {{- fail "insecure=true conflicts with credentialsSecret; unset one of them" }}
{{- end }}
{{- if eq (int .replicas) 2 }}
  {{- fail "replicas=2 cannot tolerate a failure, because Raft needs a majority; use 1 or at least 3" }}
{{- end }}
{{- if and (hasSuffix "Mi" .memory) (lt (trimSuffix "Mi" .memory | int) 512) }}
  {{- fail "memory is too small for a node; use at least 512Mi" }}
{{- end }}
{{- if and (hasSuffix "Mi" .storage.size) (lt (trimSuffix "Mi" .storage.size | int) 1024) }}
  {{- fail "storage.size is too small for a node; use at least 1Gi" }}
{{- end }}
{{- if and .hostNetwork (ne .antiAffinity "required") }}
  {{- fail "with hostNetwork, nodes on one host would use the same ports; set antiAffinity=required" }}
{{- end }}

{{- if and .shm.hostPath (not .shm.uids) }}
  {{- fail "shm.hostPath has no effect without shm.uids; list the users of the training pods" }}
{{- end }}
{{- if and .shm.uids (gt (include "kvd.shmDir" $ | len) 75) }}
  {{- fail "the shm directory is too long for a socket path; set shm.hostPath to at most 75 characters" }}
{{- end }}
{{- range .shm.uids }}
  {{- if eq (int .) 65534 }}
    {{- fail "shm.uids must not contain 65534, which stands for every unmapped user; run the training pods as another user" }}
  {{- end }}
{{- end }}

{{- range $name, $url := .stores }}
  {{- if not (regexMatch "^[a-z0-9]([a-z0-9._-]{0,61}[a-z0-9])?$" $name) }}
    {{- fail (printf "stores.%s has an invalid name; use lowercase letters, digits and hyphens" $name) }}
  {{- end }}
  {{- $mounted := false }}
  {{- range $.Values.extraVolumeMounts }}
    {{- $mount := printf "file://%s/" (trimSuffix "/" .mountPath) }}
    {{- $dir := printf "%s/" (trimSuffix "/" $url) }}
    {{- $mounted = or $mounted (hasPrefix $mount $dir) (hasPrefix $dir $mount) }}
  {{- end }}
  {{- if and (hasPrefix "file:" $url) (not $mounted) }}
    {{- fail (printf "stores.%s is a directory that is not mounted; add it to extraVolumes and extraVolumeMounts" $name) }}
  {{- end }}
{{- end }}
{{- range .extraArgs }}
  {{- if regexMatch "^--((http-)?listen|advertise|join|bootstrap-expect|data-dir|memory|credentials|shm-dir)(=|$)" . }}
    {{- fail (printf "extraArgs contains %s, which the chart sets itself; remove it and see values.yaml" .) }}
  {{- end }}
{{- end }}

{{- end }}
