# A job that reaches the release "kvd" through a kvd-s3 sidecar (Kubernetes 1.29 or later). It uses
# the same Secret as training-pod.yaml, but only the sidecar sees the token.
# Replace the trainer's image and command with those of your job.
apiVersion: v1
kind: Pod
metadata:
  name: s3-trainer
spec:
  restartPolicy: Never
  securityContext: { runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000 }
  initContainers:
    - name: kvd-s3
      image: registry.example.com/kvd:v1
      restartPolicy: Always # makes it a sidecar: it starts before the job and stops after it
      command: [kvd-s3, --export-file=/run/kvd-s3/env, "--http-listen=:7481"]
      envFrom:
        - configMapRef: { name: kvd }
      env:
        - { name: KVD_CA, value: /etc/kvd/ca.crt }
        - { name: KVD_TOKEN_FILE, value: /etc/kvd/trainer.token }
      ports:
        - { name: metrics, containerPort: 7481 }
      startupProbe:
        httpGet: { path: /healthz, port: metrics }
        periodSeconds: 1
        failureThreshold: 30
      resources:
        limits: { memory: 512Mi }
      volumeMounts:
        - { name: kvd-credentials, mountPath: /etc/kvd, readOnly: true }
        - { name: kvd-shm, mountPath: /run/kvd/default/kvd, readOnly: true }
        - { name: kvd-s3, mountPath: /run/kvd-s3 }
  containers:
    - name: trainer
      image: public.ecr.aws/aws-cli/aws-cli
      command: [sh, -c, ". /run/kvd-s3/env && exec aws s3 ls s3://imagenet/"]
      volumeMounts:
        - { name: kvd-s3, mountPath: /run/kvd-s3, readOnly: true }
  volumes:
    - name: kvd-credentials
      secret: { secretName: kvd-trainer, defaultMode: 0440 }
    - name: kvd-shm
      hostPath: { path: /run/kvd/default/kvd, type: DirectoryOrCreate }
    - name: kvd-s3
      emptyDir: { medium: Memory }
