{{/* The pod of a server or a cache node. The argument has these keys:

  root        $
  values      .Values.servers or .Values.cache
  host, port  where the node is reached; it also uses the next three ports
  args        its own flags
  hostMounts  its mounts of the host's directories
  mounts      its other mounts
  volumes     the volumes of both
  idle        whether to run without kvd
*/}}
{{- define "kvd.node" -}}
{{- $ := .root }}
{{- $ipcLock := and $.Values.rdma.ipcLock .values.rdma.resource (not .idle) }}
{{- $hostMounts := append .hostMounts (dict "name" "shm" "mountPath" "/run/kvd/shm") -}}
{{ include "kvd.pod" (list $ .values) }}
{{ include "kvd.network" $ }}
{{- with $.Values.serviceAccountName }}
serviceAccountName: {{ quote . }}
{{- end }}
# The node fetches the keys with which it verifies the tokens of service accounts.
automountServiceAccountToken: true
# A node serves saves for up to four times the flush timeout, and then needs time to upload them.
terminationGracePeriodSeconds: {{ add (mul $.Values.flushTimeoutSeconds 5) 30 }}
securityContext:
  {{- include "kvd.unprivilegedPod" $ | nindent 2 }}
initContainers:
  # The kubelet creates a host's directories as root and does not apply fsGroup to them.
  - name: chown
    image: {{ include "kvd.image" $ }}
    command: [chown, "7400:7400"{{ range $hostMounts }}, {{ .mountPath }}{{ end }}]
    securityContext:
      runAsNonRoot: false
      runAsUser: 0
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities: { drop: [ALL], add: [CHOWN] }
    volumeMounts: {{ toJson $hostMounts }}
containers:
  - name: kvd
    image: {{ include "kvd.image" $ }}
    {{- if .idle }}
    command: [sh, -c, "trap exit TERM; sleep infinity & wait"]
    {{- else }}
    {{- if $ipcLock }}
    # Kubernetes gives capabilities only to root, so the container drops its user and the others itself.
    command: [setpriv, --reuid=7400, --inh-caps=+ipc_lock, --ambient-caps=+ipc_lock, kvd]
    {{- end }}
    args:
      - start
      - --data-dir=/var/lib/kvd/data
      - --listen=:{{ .port }}
      - --advertise={{ .host }}
      - --join={{ include "kvd.seeds" $ }}
      - --host=$(NODE_NAME)
      - --zone=$(NODE_ZONE)
      {{- if .values.hugePages }}
      - --memory={{ add (include "kvd.mebibytes" .values.memory) (include "kvd.mebibytes" .values.hugePages) }}MiB
      - --arena-size={{ .values.hugePages }}B
      - --huge-pages
      {{- else }}
      - --memory={{ .values.memory }}B
      {{- end }}
      - --shm-dir=/run/kvd/shm
      - --shm-uids=any
      - --credentials=/etc/kvd/credentials
      - --tls-server-name={{ include "kvd.serverName" $ }}
      - --auth-kubernetes=https://kubernetes.default.svc
      - --flush-timeout={{ int $.Values.flushTimeoutSeconds }}s
      - --log-format=json
      {{- if include "kvd.withoutRDMA" (list $ .values) }}
      - --transports=shm,tcp
      {{- else if $.Values.rdma.require }}
      - --require-rdma
      {{- else if .values.rdma.resource }}
      - --transports=shm,verbs,tcp
      {{- end }}
      {{- range $.Values.stores }}
      - {{ print "--store=" . | quote }}
      {{- end }}
      {{- with $.Values.state }}
      - {{ print "--state=" . | quote }}
      {{- end }}
      {{- range concat .args $.Values.extraArgs }}
      - {{ quote . }}
      {{- end }}
    # /healthz succeeds while the node starts, so it needs no startup probe.
    livenessProbe:
      httpGet: { path: /healthz, port: http, scheme: HTTPS }
      timeoutSeconds: 5
      failureThreshold: 6
    {{- end }}
    # A server is ready once it has caught up, so updates and evictions wait for that.
    readinessProbe:
      httpGet: { path: /readyz, port: http, scheme: HTTPS }
      timeoutSeconds: 5
      periodSeconds: 5
    env:
      - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
      - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
      - { name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
      # Kubernetes copies this label from the host, by default since version 1.35.
      - name: NODE_ZONE
        valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } }
      # For running kvctl with kubectl exec.
      - { name: KVD_ENDPOINTS, value: "localhost:{{ .port }}" }
      - { name: KVD_TOKEN_FILE, value: /etc/kvd/credentials/root.token }
      {{- include "kvd.clientEnv" $ | nindent 6 }}
      {{- range $.Values.extraEnv }}
      - {{ toJson . }}
      {{- end }}
    {{- with $.Values.storeSecret }}
    envFrom:
      - secretRef: { name: {{ quote . }} }
    {{- end }}
    ports:
      - { name: grpc, containerPort: {{ .port }} }
      - { name: reads, containerPort: {{ add .port 1 }} }
      - { name: gossip-tcp, containerPort: {{ add .port 2 }} }
      - { name: gossip-udp, containerPort: {{ add .port 2 }}, protocol: UDP }
      - { name: http, containerPort: {{ add .port 3 }} }
    terminationMessagePolicy: FallbackToLogsOnError
    resources:
      requests:
        cpu: {{ quote .values.cpu }}
        memory: {{ .values.memory }}
      limits:
        memory: {{ .values.memory }}
        {{- with include "kvd.deviceLimits" .values | fromJson }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    securityContext:
      {{- if $ipcLock }}
      runAsNonRoot: false
      runAsUser: 0
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities: { drop: [ALL], add: [IPC_LOCK, SETUID] }
      {{- else }}
      {{- include "kvd.unprivilegedContainer" $ | nindent 6 }}
      {{- end }}
    volumeMounts:
      - { name: credentials, mountPath: /etc/kvd/credentials, readOnly: true }
      # A node sorts long listings in a temporary file.
      - { name: tmp, mountPath: /tmp }
      {{- range concat .mounts $hostMounts $.Values.extraVolumeMounts }}
      - {{ toJson . }}
      {{- end }}
volumes:
  - {{ include "kvd.shmVolume" $ }}
  - { name: tmp, emptyDir: {} }
  - {{- include "kvd.credentialsVolume" (list $ "tls.crt" "tls.key" "root.token") | nindent 4 }}
  {{- range concat .volumes $.Values.extraVolumes }}
  - {{ toJson . }}
  {{- end }}
{{- end }}
