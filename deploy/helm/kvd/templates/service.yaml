# Clients connect to individual nodes, so the service only provides DNS names.
apiVersion: v1
kind: Service
metadata:
  {{- include "kvd.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  # Nodes must find each other before they can become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "kvd.selector" . | nindent 4 }}
  ports:
    - { name: grpc, port: 7400 }
    - { name: http, port: 7403 }
