{{- $scheme := ternary "HTTP" "HTTPS" (empty .Values.credentialsSecret) }}
{{- $shmDir := ternary "/run/kvd" (include "kvd.shmDir" .) (empty .Values.shm.uids) -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "kvd.metadata" . | nindent 2 }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: {{ .Values.replicas }}
  # Start all pods at once, since none becomes ready alone. Updates still replace one at a time.
  podManagementPolicy: Parallel
  # Give an updated node time to catch up before the next one stops.
  minReadySeconds: 30
  selector:
    matchLabels:
      {{- include "kvd.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "kvd.selector" . | nindent 8 }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- range $key := list "imagePullSecrets" "serviceAccountName" "nodeSelector" "tolerations" "priorityClassName" }}
      {{- with get $.Values $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      {{- if .Values.hostNetwork }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      automountServiceAccountToken: false
      # Service links could define KVD_* variables, which kvd would read as settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 7400
        runAsGroup: 7400
        fsGroup: 7400
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "kvd.selector" . | fromYaml)) }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{ toJson $term }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{ toJson $term }}
          {{- end }}
      {{- if .Values.shm.uids }}
      initContainers:
        # The kubelet creates a hostPath directory as root and does not apply fsGroup to it.
        - name: shm-owner
          image: {{ quote .Values.image }}
          command: [chown, "7400:7400", {{ quote $shmDir }}]
          resources:
            limits: { cpu: 100m, memory: 64Mi }
          securityContext:
            runAsNonRoot: false
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL], add: [CHOWN] }
          volumeMounts:
            - { name: shm, mountPath: {{ quote $shmDir }} }
      {{- end }}
      containers:
        - name: kvd
          image: {{ quote .Values.image }}
          {{- if .Values.maintenance }}
          command: [sleep, infinity]
          {{- else }}
          args:
            - start
            - --data-dir=/var/lib/kvd/data
            - --listen=:7400
            - --advertise=$(POD_NAME).{{ include "kvd.domain" . }}:7400
            - --join={{ include "kvd.seeds" . }}
            - --bootstrap-expect={{ min 3 .Values.replicas }}
            - --host=$(NODE_NAME)
            - --memory={{ .Values.memory }}B
            - --shm-dir={{ $shmDir }}
            - --shm-uids=7400{{ range .Values.shm.uids }},{{ int64 . }}{{ end }}
            - --log-format=json
            {{- if .Values.credentialsSecret }}
            - --credentials=/etc/kvd/credentials
            {{- end }}
            {{- if .Values.rdma.resource }}
            - --require-rdma
            {{- end }}
            {{- range $name, $url := .Values.stores }}
            - {{ printf "--store=%s=%s" $name $url | quote }}
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          {{- end }}
          env:
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            # For running kvctl with kubectl exec.
            - { name: KVD_ENDPOINTS, value: "$(POD_NAME).{{ include "kvd.domain" . }}:7400" }
            {{- if .Values.credentialsSecret }}
            - { name: KVD_CA, value: /etc/kvd/credentials/ca.crt }
            - { name: KVD_TOKEN_FILE, value: /etc/kvd/credentials/root.token }
            {{- end }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          {{- with .Values.storeSecret }}
          envFrom:
            - secretRef: { name: {{ quote . }} }
          {{- end }}
          ports:
            - { name: grpc, containerPort: 7400 }
            - { name: reads, containerPort: 7401 }
            - { name: gossip-tcp, containerPort: 7402 }
            - { name: gossip-udp, containerPort: 7402, protocol: UDP }
            - { name: http, containerPort: 7403 }
          {{- if not .Values.maintenance }}
          # /healthz succeeds while the node starts, so it needs no startup probe.
          livenessProbe:
            httpGet: { path: /healthz, port: 7403, scheme: {{ $scheme }} }
            timeoutSeconds: 5
            failureThreshold: 6
          {{- end }}
          readinessProbe:
            httpGet: { path: /readyz, port: 7403, scheme: {{ $scheme }} }
            timeoutSeconds: 5
            periodSeconds: 5
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests:
              cpu: {{ quote .Values.cpu }}
              memory: {{ .Values.memory }}
            limits:
              memory: {{ .Values.memory }}
              {{- with .Values.rdma.resource }}
              {{ . }}: {{ $.Values.rdma.count }}
              {{- end }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/kvd }
            - { name: shm, mountPath: {{ quote $shmDir }} }
            {{- if .Values.credentialsSecret }}
            - { name: credentials, mountPath: /etc/kvd/credentials, readOnly: true }
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - name: shm
          {{- if .Values.shm.uids }}
          hostPath: { path: {{ quote $shmDir }}, type: DirectoryOrCreate }
          {{- else }}
          emptyDir: {}
          {{- end }}
        {{- with .Values.credentialsSecret }}
        - name: credentials
          secret: { secretName: {{ quote . }}, defaultMode: 0440 }
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
