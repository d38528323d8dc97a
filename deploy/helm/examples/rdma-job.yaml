# A job of two pods that use kvd's Python package, and read from other hosts over RDMA.
# A job that only mounts volumes needs no device, because the driver's mounter reads for it.
apiVersion: batch/v1
kind: Job
metadata:
  name: train-rdma
spec:
  completionMode: Indexed
  completions: 2
  parallelism: 2
  template:
    metadata:
      # The second network, which RoCE needs.
      annotations: { k8s.v1.cni.cncf.io/networks: kvd/roce }
    spec:
      serviceAccountName: trainer
      restartPolicy: Never
      securityContext: { runAsNonRoot: true, runAsUser: 1000, seccompProfile: { type: RuntimeDefault } }
      containers:
        - name: trainer
          # The image needs the packages libibverbs1 and ibverbs-providers.
          image: registry.example.com/trainer:v1
          command: [python, train.py]
          env:
            - { name: KVD_ENDPOINTS, value: "kvd.kvd.svc:7400,kvd-cache.kvd.svc:7410" }
            - { name: KVD_SERVER_NAME, value: kvd.kvd.svc }
            - { name: KVD_CA, value: /run/kvd/ca.crt }
            - { name: KVD_TOKEN_FILE, value: /run/kvd/token }
          resources:
            limits: { rdma/hca: 1 }
          # A job needs only a few MiB of locked memory for each card. With more, its reads save a copy.
          securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
          volumeMounts:
            - { name: kvd, mountPath: /run/kvd }
      volumes:
        - name: kvd
          csi:
            driver: csi.kvd.io
            readOnly: true
            volumeAttributes: { client: "true" }
