apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ quote .Values.csi.driverName }}
  labels:
    {{- include "kvd.selector" $ | nindent 4 }}
spec:
  attachRequired: false
  fsGroupPolicy: None
  volumeLifecycleModes: [Ephemeral, Persistent]
  podInfoOnMount: true
  # The kubelet passes a token of the pod's service account, and repeats the call to renew it.
  tokenRequests: [{ audience: kvd, expirationSeconds: 43200 }]
  requiresRepublish: true

{{- /* Both hold every mount open, so that either can be restarted. */}}
{{- range $component := list "plugin" "mounter" }}
{{- $labels := include "kvd.component" (list $ $component) }}
{{- $dir := printf "/run/%s/csi" (include "kvd.hostDir" $) }}
{{- $kubeletDir := $.Values.csi.kubeletDir }}
{{- $annotations := $.Values.csi.podAnnotations | default dict }}
{{- if eq $component "mounter" }}
  {{- $annotations = include "kvd.annotations" $.Values.csi | fromJson }}
{{- end }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "kvd.metadata" (list $ (print "-" $component)) | nindent 2 }}
spec:
  updateStrategy:
    rollingUpdate: { maxUnavailable: 25%, maxSurge: 0 }
  selector:
    matchLabels:
      {{- $labels | nindent 6 }}
  template:
    metadata:
      labels:
        {{- $labels | nindent 8 }}
      # A host's jobs need their mounts until they have saved their last checkpoint.
      annotations: {{ merge (dict "cluster-autoscaler.kubernetes.io/enable-ds-eviction" "false") $annotations | toJson }}
    spec:
      {{- include "kvd.pod" (list $ $.Values.csi) | nindent 6 }}
      {{- include "kvd.network" $ | nindent 6 }}
      tolerations: [{ operator: Exists }]
      automountServiceAccountToken: false
      # A mount must see a writer's process to tell whether it finished or was killed.
      hostPID: true
      # On SIGTERM, each waits until the other holds the mounts, and the mounter until no file is being written.
      # Killing it would fail the host's jobs, so a week allows for a long job, or an image that cannot be pulled.
      terminationGracePeriodSeconds: 604800
      containers:
        - name: {{ $component }}
          image: {{ include "kvd.image" $ }}
          command:
            - kvd-csi
            - {{ $component }}
            - --dir={{ $dir }}
            {{- if eq $component "plugin" }}
            - --driver-name={{ $.Values.csi.driverName }}
            - --node-id=$(NODE_NAME)
            - --kubelet-dir={{ $kubeletDir }}
            {{- end }}
          env:
            - { name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - name: KVD_ENDPOINTS
              value: {{ include "kvd.seeds" $ }},{{ $.Release.Name }}-cache.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}:7410
            {{- include "kvd.clientEnv" $ | nindent 12 }}
            {{- if include "kvd.withoutRDMA" (list $ $.Values.csi) }}
            - { name: KVD_RDMA_DENY_DEVICES, value: "*" }
            {{- end }}
          readinessProbe:
            exec: { command: [kvd-csi, ready, --dir={{ $dir }}] }
            timeoutSeconds: 5
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext: { privileged: true, runAsUser: 0 }
          {{- if eq $component "plugin" }}
          resources:
            requests: { cpu: 10m, memory: 64Mi }
          {{- else }}
          {{- $resources := deepCopy ($.Values.csi.mounterResources | default dict) }}
          {{- with include "kvd.deviceLimits" $.Values.csi | fromJson }}
            {{- $resources = merge $resources (dict "limits" .) }}
          {{- end }}
          resources: {{ toJson $resources }}
          {{- end }}
          volumeMounts:
            - { name: credentials, mountPath: /etc/kvd/credentials, readOnly: true }
            - { name: shm, mountPath: /run/kvd/shm }
            - { name: mounts, mountPath: {{ $dir }}, mountPropagation: Bidirectional }
            {{- if eq $component "plugin" }}
            - { name: kubelet, mountPath: {{ $kubeletDir }}, mountPropagation: Bidirectional }
            {{- else }}
            - { name: spool, mountPath: /var/tmp }
            {{- end }}
      volumes:
        - {{- include "kvd.credentialsVolume" (list $) | nindent 10 }}
        - {{ include "kvd.shmVolume" $ }}
        - { name: mounts, hostPath: { path: {{ $dir }}, type: DirectoryOrCreate } }
        {{- if eq $component "plugin" }}
        - { name: kubelet, hostPath: { path: {{ $kubeletDir }}, type: Directory } }
        {{- else }}
        - { name: spool, emptyDir: {} }
        {{- end }}
{{- end }}
