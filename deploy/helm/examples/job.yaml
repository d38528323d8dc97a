# A job of two pods that read the tag v1 of the namespace "imagenet" in /data, and save in /runs.
apiVersion: batch/v1
kind: Job
metadata:
  name: train
spec:
  completionMode: Indexed
  completions: 2
  parallelism: 2
  template:
    spec:
      serviceAccountName: trainer
      restartPolicy: Never
      # The time between SIGTERM and SIGKILL, in which the job can save a last checkpoint.
      terminationGracePeriodSeconds: 120
      securityContext: { runAsNonRoot: true, runAsUser: 1000, seccompProfile: { type: RuntimeDefault } }
      containers:
        - name: trainer
          image: registry.example.com/trainer:v1
          command: [python, train.py, /data, /runs]
          securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: runs, mountPath: /runs }
      volumes:
        - name: data
          csi:
            driver: csi.kvd.io
            volumeAttributes: { namespace: imagenet, prefix: train/, revision: v1 }
        - name: runs
          csi:
            driver: csi.kvd.io
            volumeAttributes: { namespace: runs }
