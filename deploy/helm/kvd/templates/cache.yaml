{{- $labels := include "kvd.component" (list $ "cache") }}
{{- $dir := include "kvd.hostDir" $ }}
{{- $args := list "--role=cache" }}
{{- $mounts := list (dict "name" "data" "mountPath" "/var/lib/kvd") }}
{{- $volumes := list (dict "name" "data" "hostPath" (dict "path" (print "/var/lib/" $dir) "type" "DirectoryOrCreate")) }}
{{- range $i, $path := .Values.cache.drives }}
  {{- $name := print "drive" $i }}
  {{- $args = concat $args (list (printf "--disk-cache-dir=/mnt/%s/cache" $name) (printf "--write-dir=/mnt/%s/writes" $name)) }}
  {{- $mounts = append $mounts (dict "name" $name "mountPath" (print "/mnt/" $name) "subPath" $dir) }}
  {{- /* A missing drive must fail the pod, and not fill the host's root volume. */}}
  {{- $volumes = append $volumes (dict "name" $name "hostPath" (dict "path" $path "type" "Directory")) }}
{{- end }}
{{- /* The ports differ from the servers', so that both can use one host's network. */}}
{{- $node := dict "root" $ "values" .Values.cache "host" "$(POD_IP)" "port" 7410
  "args" $args "mounts" list "hostMounts" $mounts "volumes" $volumes -}}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "kvd.metadata" (list $ "-cache") | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- $labels | nindent 6 }}
  template:
    metadata:
      labels:
        {{- $labels | nindent 8 }}
      annotations: {{ include "kvd.annotations" .Values.cache }}
    spec:
      {{- include "kvd.node" $node | nindent 6 }}
---
# This name lets a new client find the cluster while no server is running.
apiVersion: v1
kind: Service
metadata:
  {{- include "kvd.metadata" (list $ "-cache") | nindent 2 }}
spec:
  clusterIP: None
  selector:
    {{- $labels | nindent 4 }}
  ports:
    - { name: grpc, port: 7410 }
