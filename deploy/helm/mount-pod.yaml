# A training job that reads the namespace "imagenet" as files in /mnt/kvd/imagenet, through a sidecar.
# It needs Kubernetes 1.29, and the same release and secret as training-pod.yaml.
# Replace the trainer's image and command with those of your training job.
apiVersion: v1
kind: Pod
metadata:
  name: trainer
spec:
  restartPolicy: Never
  # Lets the mount tell a writer that finished from one that was killed.
  shareProcessNamespace: true
  initContainers:
    - name: kvd-mount
      image: registry.example.com/kvd:v1
      # This makes it a sidecar, which starts before the trainer and stops after it.
      restartPolicy: Always
      command: [sh, -c]
      args:
        - mkdir -p /mnt/kvd/imagenet;
          exec kvd mount imagenet /mnt/kvd/imagenet --revision run-42 --allow-other --owner 1000:1000
      # Kubernetes propagates a mount to other containers only from a privileged one.
      securityContext: { privileged: true, runAsUser: 0 }
      startupProbe:
        exec: { command: [mountpoint, -q, /mnt/kvd/imagenet] }
        periodSeconds: 1
        failureThreshold: 120
      # A stopped mount stays in place, which would keep the pod from being deleted. By now, the trainer has ended.
      lifecycle:
        preStop:
          exec: { command: [umount, -l, /mnt/kvd/imagenet] }
      envFrom:
        - configMapRef: { name: kvd }
      env:
        - { name: KVD_CA, value: /etc/kvd/ca.crt }
        - { name: KVD_TOKEN_FILE, value: /etc/kvd/trainer.token }
      volumeMounts:
        - { name: kvd-mounts, mountPath: /mnt/kvd, mountPropagation: Bidirectional }
        - { name: kvd-credentials, mountPath: /etc/kvd, readOnly: true }
        # Reading through shared memory needs 0 in the chart's shm.uids.
        - { name: kvd-shm, mountPath: /run/kvd/default/kvd, readOnly: true }
  containers:
    - name: trainer
      image: registry.example.com/kvd:v1
      command: [ls, /mnt/kvd/imagenet]
      securityContext: { runAsUser: 1000, runAsGroup: 1000 }
      volumeMounts:
        - { name: kvd-mounts, mountPath: /mnt/kvd, mountPropagation: HostToContainer }
  volumes:
    - name: kvd-mounts
      emptyDir: {}
    - name: kvd-credentials
      secret: { secretName: kvd-trainer, defaultMode: 0400 }
    - name: kvd-shm
      hostPath: { path: /run/kvd/default/kvd, type: DirectoryOrCreate }
