{{- if and (or .Values.namespaces (hasKey .Values "grants")) (not .Values.maintenance) -}}
# Creates the namespaces and grants. It is kept if it fails, so that its log can be read.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "kvd.metadata" (list $ "-setup") | nindent 2 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 1
  activeDeadlineSeconds: 1800
  template:
    metadata:
      labels:
        {{- include "kvd.component" (list $ "setup") | nindent 8 }}
    spec:
      {{- include "kvd.pod" (list $ .Values.servers) | nindent 6 }}
      restartPolicy: Never
      automountServiceAccountToken: false
      securityContext:
        {{- include "kvd.unprivilegedPod" $ | nindent 8 }}
      containers:
        - name: setup
          image: {{ include "kvd.image" $ }}
          # A wait for uploads must end before the Job does, so that the remaining revocations take place.
          command:
            - sh
            - -c
            - until kvctl token ls >/dev/null; do sleep 2; done; printf %s "$0" | kvctl apply --timeout 4m -
            - {{ pick .Values "namespaces" "grants" | toJson | quote }}
          env:
            - { name: KVD_ENDPOINTS, value: {{ include "kvd.seeds" $ | quote }} }
            - { name: KVD_TOKEN_FILE, value: /etc/kvd/credentials/root.token }
            {{- include "kvd.clientEnv" $ | nindent 12 }}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            {{- include "kvd.unprivilegedContainer" $ | nindent 12 }}
          volumeMounts:
            - { name: credentials, mountPath: /etc/kvd/credentials, readOnly: true }
      volumes:
        - {{- include "kvd.credentialsVolume" (list $ "root.token") | nindent 10 }}
{{- end }}
