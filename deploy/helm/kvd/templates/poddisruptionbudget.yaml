apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "kvd.metadata" . | nindent 2 }}
spec:
  # Evict one pod at a time: any two nodes may hold the majority of a shard's replicas.
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "kvd.selector" . | nindent 6 }}
