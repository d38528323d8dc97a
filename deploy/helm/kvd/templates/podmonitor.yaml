{{- if .Values.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "kvd.metadata" . | nindent 2 }}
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
      {{- with .Values.credentialsSecret }}
      scheme: https
      tlsConfig:
        serverName: {{ $.Release.Name }}-0.{{ include "kvd.domain" $ }}
        ca:
          secret: { name: {{ quote . }}, key: ca.crt }
      {{- end }}
{{- end }}
