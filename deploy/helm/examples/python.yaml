# A pod that uses kvd's Python package, and reads through shared memory from the nodes on its host.
apiVersion: v1
kind: Pod
metadata:
  name: python
spec:
  serviceAccountName: trainer
  restartPolicy: Never
  securityContext: { runAsNonRoot: true, runAsUser: 1000, seccompProfile: { type: RuntimeDefault } }
  containers:
    - name: trainer
      image: registry.example.com/trainer:v1
      command: [python, -c]
      args:
        - |
          import kvd

          with kvd.Client("imagenet", revision="v1") as client:
              for info in client.list("train/"):
                  client.get(info.key)
              print(client.stats())
      env:
        # kvd.kvd.svc is RELEASE.NAMESPACE.svc.
        - { name: KVD_ENDPOINTS, value: "kvd.kvd.svc:7400,kvd-cache.kvd.svc:7410" }
        - { name: KVD_SERVER_NAME, value: kvd.kvd.svc }
        - { name: KVD_CA, value: /run/kvd/ca.crt }
        - { name: KVD_TOKEN_FILE, value: /run/kvd/token }
      securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
      volumeMounts:
        - { name: kvd, mountPath: /run/kvd } # no other path works
  volumes:
    - name: kvd
      csi:
        driver: csi.kvd.io
        readOnly: true
        volumeAttributes: { client: "true" }
