# Environment variables for client pods, which load them with envFrom.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "kvd.metadata" . | nindent 2 }}
data:
  KVD_ENDPOINTS: {{ include "kvd.seeds" . }}
