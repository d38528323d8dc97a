{{- $labels := include "kvd.component" (list $ "server") }}
{{- $selector := dict "matchLabels" (fromYaml $labels) }}
{{- $node := dict "root" $ "values" .Values.servers "idle" .Values.maintenance
  "host" (print "$(POD_NAME)." (include "kvd.domain" $)) "port" 7400
  "args" (list (print "--bootstrap-expect=" (min 3 .Values.servers.replicas)))
  "mounts" (list (dict "name" "data" "mountPath" "/var/lib/kvd")) "hostMounts" list "volumes" list -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "kvd.metadata" (list $ "") | nindent 2 }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: {{ .Values.servers.replicas }}
  # Start all pods at once, since none becomes ready alone. Updates still replace one at a time.
  podManagementPolicy: Parallel
  selector: {{ toJson $selector }}
  template:
    metadata:
      labels:
        {{- $labels | nindent 8 }}
      annotations: {{ include "kvd.annotations" .Values.servers }}
    spec:
      # A preference, because hosts without a zone would otherwise be ruled out.
      affinity:
        podAntiAffinity:
          {{- $ownHost := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: { topologyKey: topology.kubernetes.io/zone, labelSelector: {{ toJson $selector }} }
          {{- if eq .Values.servers.antiAffinity "preferred" }}
            - { weight: 100, podAffinityTerm: {{ toJson $ownHost }} }
          {{- else }}
          requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $ownHost }}]
          {{- end }}
      {{- include "kvd.node" $node | nindent 6 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.servers.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.servers.storage.size }}
---
# Clients connect to individual nodes, so the service only provides DNS names.
apiVersion: v1
kind: Service
metadata:
  {{- include "kvd.metadata" (list $ "") | nindent 2 }}
spec:
  clusterIP: None
  # Servers must find each other before they can become ready.
  publishNotReadyAddresses: true
  selector:
    {{- $labels | nindent 4 }}
  ports:
    - { name: grpc, port: 7400 }
    - { name: http, port: 7403 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "kvd.metadata" (list $ "") | nindent 2 }}
spec:
  # Evict one server at a time: any two may hold the majority of a shard's replicas.
  maxUnavailable: 1
  selector: {{ toJson $selector }}
