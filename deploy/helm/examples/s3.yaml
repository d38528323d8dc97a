# A pod that can only read from S3, and reads the tag v1 of the namespace "imagenet" through kvd-s3.
apiVersion: v1
kind: Pod
metadata:
  name: s3
spec:
  serviceAccountName: trainer
  restartPolicy: Never
  securityContext: { runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, seccompProfile: { type: RuntimeDefault } }
  initContainers:
    - name: kvd-s3
      image: registry.example.com/kvd:v1
      restartPolicy: Always # makes it a sidecar: it starts before the job and stops after it
      command: [kvd-s3, --export-file=/run/kvd-s3/env, "--http-listen=:7481"]
      env:
        # kvd.kvd.svc is RELEASE.NAMESPACE.svc.
        - { name: KVD_ENDPOINTS, value: "kvd.kvd.svc:7400,kvd-cache.kvd.svc:7410" }
        - { name: KVD_SERVER_NAME, value: kvd.kvd.svc }
        - { name: KVD_CA, value: /run/kvd/ca.crt }
        - { name: KVD_TOKEN_FILE, value: /run/kvd/token }
      ports:
        - { name: metrics, containerPort: 7481 }
      startupProbe:
        httpGet: { path: /healthz, port: metrics }
        periodSeconds: 1
        failureThreshold: 30
      resources:
        limits: { memory: 512Mi }
      securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
      volumeMounts:
        - { name: kvd, mountPath: /run/kvd } # no other path works
        - { name: kvd-s3, mountPath: /run/kvd-s3 }
  containers:
    - name: trainer
      image: registry.example.com/trainer:v1
      command: [sh, -c, '. /run/kvd-s3/env && exec "$@"', sh, python, -c]
      args:
        - |
          import os, boto3

          s3 = boto3.client("s3", endpoint_url=os.environ["AWS_ENDPOINT_URL"])
          print(s3.list_objects_v2(Bucket="imagenet--at-v1", MaxKeys=1)["Contents"])
      securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
      volumeMounts:
        - { name: kvd-s3, mountPath: /run/kvd-s3, readOnly: true }
  volumes:
    - name: kvd
      csi:
        driver: csi.kvd.io
        readOnly: true
        volumeAttributes: { client: "true" }
    - name: kvd-s3
      emptyDir: { medium: Memory }
