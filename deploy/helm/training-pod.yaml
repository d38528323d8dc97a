# A client of the release "kvd" in the namespace "default", installed with shm.uids={1000}.
# Replace the image and command with those of your training job.
apiVersion: v1
kind: Pod
metadata:
  name: trainer
spec:
  restartPolicy: Never
  securityContext: { runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000 }
  containers:
    - name: trainer
      image: registry.example.com/kvd:v1
      command: [kvctl, -n, imagenet, ls, --limit=10]
      envFrom:
        - configMapRef: { name: kvd }
      env:
        - { name: KVD_CA, value: /etc/kvd/ca.crt }
        - { name: KVD_TOKEN_FILE, value: /etc/kvd/trainer.token }
      volumeMounts:
        - { name: kvd-credentials, mountPath: /etc/kvd, readOnly: true }
        - { name: kvd-shm, mountPath: /run/kvd/default/kvd, readOnly: true }
  volumes:
    - name: kvd-credentials
      secret: { secretName: kvd-trainer, defaultMode: 0440 }
    - name: kvd-shm
      hostPath: { path: /run/kvd/default/kvd, type: DirectoryOrCreate }
