# An S3 server for the tests. No drain evicts it.
apiVersion: v1
kind: Secret
metadata: {name: bucket}
stringData:
  AWS_ACCESS_KEY_ID: nokv
  AWS_SECRET_ACCESS_KEY: only-for-tests
  AWS_EC2_METADATA_DISABLED: "true"
---
apiVersion: v1
kind: Service
metadata: {name: store}
spec:
  selector: {test: store}
  ports: [{port: 8333}]
---
apiVersion: v1
kind: Pod
metadata: {name: store, labels: {test: store}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: store
      image: rclone/rclone:1.73.3
      command: [rclone, serve, s3, /data, "--addr=:8333", --config=/dev/null, "--auth-key=nokv,only-for-tests"]
      volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, emptyDir: {}}]
