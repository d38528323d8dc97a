{{- if .Values.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "kvd.metadata" (list $ "") | nindent 2 }}
    {{- with .Values.podMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # The alert rules and the dashboard select job="kvd".
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "kvd.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      # Keep the Kubernetes namespace from overwriting kvd's namespace label.
      honorLabels: true
      scheme: https
      tlsConfig:
        serverName: {{ include "kvd.serverName" $ }}
        ca:
          secret: { name: {{ include "kvd.tlsSecret" $ | quote }}, key: ca.crt }
{{- end }}
