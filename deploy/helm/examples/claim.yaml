# The namespace "imagenet" as a claim, for tools that accept only claims, and a pod that uses it.
apiVersion: v1
kind: PersistentVolume
metadata:
  name: imagenet-v1
spec:
  # Kubernetes requires a capacity, which kvd ignores.
  capacity: { storage: 1Gi }
  accessModes: [ReadOnlyMany]
  csi:
    driver: csi.kvd.io
    volumeHandle: imagenet-v1 # any name that no other volume has
    volumeAttributes: { namespace: imagenet, prefix: train/, revision: v1 }
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: imagenet
spec:
  volumeName: imagenet-v1
  storageClassName: ""
  accessModes: [ReadOnlyMany]
  resources: { requests: { storage: 1Gi } }
---
apiVersion: v1
kind: Pod
metadata:
  name: claim
spec:
  serviceAccountName: trainer
  restartPolicy: Never
  securityContext: { runAsNonRoot: true, runAsUser: 1000, seccompProfile: { type: RuntimeDefault } }
  containers:
    - name: trainer
      image: registry.example.com/trainer:v1
      command: [ls, /data]
      securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
      volumeMounts:
        - { name: data, mountPath: /data }
  volumes:
    - name: data
      persistentVolumeClaim: { claimName: imagenet }
