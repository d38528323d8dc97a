{{- if .Values.networkPolicy.enabled }}
{{- $release := dict "matchLabels" (include "kvd.selector" $ | fromYaml) -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "kvd.metadata" (list $ "") | nindent 2 }}
spec:
  podSelector: {{ toJson $release }}
  # Outgoing connections are not limited, because buckets have no fixed addresses.
  policyTypes: [Ingress]
  ingress:
    - from: [{ podSelector: {{ toJson $release }} }]
    - from: {{ toJson .Values.networkPolicy.clients }}
      ports: [{ port: grpc }, { port: reads }]
    - from: {{ toJson .Values.networkPolicy.monitoring }}
      ports: [{ port: http }]
{{- end }}
