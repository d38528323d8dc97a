{{- /* Rejects values that match the schema but cannot work. This file renders nothing. */}}
{{- with .Values }}

{{- /* The name is used for the service and, with an 11-character suffix, in a pod label. */}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,51}$" $.Release.Name) }}
  {{- fail "the release name must start with a letter and have at most 52 letters, digits and hyphens" }}
{{- end }}
{{- if not (or .image $.Chart.AppVersion) }}
  {{- fail "image is required: build deploy/Dockerfile, push it, and pass --set image=REGISTRY/kvd:TAG" }}
{{- end }}
{{- if and .credentialsSecret .certManager.issuerRef }}
  {{- fail "certManager.issuerRef conflicts with credentialsSecret; unset one of them" }}
{{- end }}
{{- if eq (int .servers.replicas) 2 }}
  {{- fail "servers.replicas=2 cannot tolerate a failure, because Raft needs a majority; use 1 or at least 3" }}
{{- end }}
{{- range $name, $role := pick . "servers" "cache" }}
  {{- if and (hasSuffix "Mi" $role.memory) (lt (trimSuffix "Mi" $role.memory | int) 512) }}
    {{- fail (printf "%s.memory is too small for a node; use at least 512Mi" $name) }}
  {{- end }}
{{- end }}
{{- if and (hasSuffix "Mi" .servers.storage.size) (lt (trimSuffix "Mi" .servers.storage.size | int) 1024) }}
  {{- fail "servers.storage.size is too small for a node; use at least 1Gi" }}
{{- end }}
{{- if and .hostNetwork (ne .servers.antiAffinity "required") }}
  {{- fail "with hostNetwork, servers on one host would use the same ports; set servers.antiAffinity=required" }}
{{- end }}
{{- range $name, $component := pick . "servers" "cache" "csi" }}
  {{- if and $component.rdma.network $.Values.hostNetwork }}
    {{- fail (printf "%s.rdma.network has no effect with hostNetwork; unset one of them" $name) }}
  {{- end }}
  {{- if and $component.rdma.network (not $component.rdma.resource) }}
    {{- fail (printf "%s.rdma.network needs a device; set %s.rdma.resource" $name $name) }}
  {{- end }}
{{- end }}
{{- if and (or .rdma.ipcLock .rdma.require) (not (or .servers.rdma.resource .cache.rdma.resource)) }}
  {{- fail "rdma.ipcLock and rdma.require apply to nodes with a device; set cache.rdma.resource or servers.rdma.resource" }}
{{- end }}
{{- if gt (include "kvd.hostDir" $ | len) 70 }}
  {{- fail "the release name and its namespace are too long for a socket's path; use at most 65 characters for both" }}
{{- end }}

{{- $locations := dict "state" .state }}
{{- range $name, $namespace := .namespaces }}
  {{- $_ := set $locations (printf "namespaces.%s.origin" $name) $namespace.origin }}
{{- end }}
{{- range $setting, $location := $locations }}
  {{- $inStore := false }}
  {{- range $.Values.stores }}
    {{- $root := splitList "?" . | first | trimSuffix "/" | printf "%s/" }}
    {{- $inStore = or $inStore (hasPrefix $root (printf "%v/" $location)) }}
  {{- end }}
  {{- if and $location (not $inStore) }}
    {{- fail (printf "%s is %q, which is not a URL under one of the stores" $setting $location) }}
  {{- end }}
{{- end }}
{{- range $url := .stores }}
  {{- $mounted := false }}
  {{- range $.Values.extraVolumeMounts }}
    {{- $mount := printf "file://%s/" (trimSuffix "/" .mountPath) }}
    {{- $dir := printf "%s/" (trimSuffix "/" $url) }}
    {{- $mounted = or $mounted (hasPrefix $mount $dir) (hasPrefix $dir $mount) }}
  {{- end }}
  {{- if and (hasPrefix "file:" $url) (not $mounted) }}
    {{- fail (printf "stores has the directory %s, which is not mounted; add it to extraVolumes and extraVolumeMounts" $url) }}
  {{- end }}
{{- end }}
{{- range .extraArgs }}
  {{- if regexMatch "^--((http-)?listen|advertise|join|bootstrap-expect|data-dir|memory|credentials|shm-dir|role|state|flush-timeout)(=|$)" . }}
    {{- fail (printf "extraArgs contains %s, which the chart sets itself; remove it and see values.yaml" .) }}
  {{- end }}
{{- end }}

{{- end }}
