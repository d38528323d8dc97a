{{- if not .Values.credentialsSecret }}
{{- $names := list (include "kvd.serverName" $) "localhost" }}
{{- $root := lookup "v1" "Secret" .Release.Namespace (include "kvd.rootSecret" $) -}}
apiVersion: v1
kind: Secret
metadata:
  {{- include "kvd.metadata" (list $ "-root") | nindent 2 }}
data:
  root.token: {{ dig "data" "root.token" (print "kvd_root_" (randBytes 32 | sha256sum) | b64enc) $root }}
---
{{- if .Values.certManager.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "kvd.metadata" (list $ "") | nindent 2 }}
spec:
  secretName: {{ include "kvd.tlsSecret" $ }}
  issuerRef: {{ toJson .Values.certManager.issuerRef }}
  dnsNames: {{ toJson $names }}
  renewBefore: 1080h # 45 days, because a cluster is degraded for the last 30
  usages: [digital signature, server auth, client auth]
  privateKey: { algorithm: ECDSA }
{{- else }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "kvd.metadata" (list $ "-tls") | nindent 2 }}
type: kubernetes.io/tls
{{- with lookup "v1" "Secret" .Release.Namespace (include "kvd.tlsSecret" $) }}
data: {{ toJson .data }}
{{- else }}
{{- /* The CA's key is discarded, so nothing could renew a certificate that expired earlier. */}}
{{- $days := 3650 }}
{{- $ca := genCAWithKey "kvd CA" $days (genPrivateKey "ecdsa") }}
{{- $cert := genSignedCertWithKey "node" nil $names $days $ca (genPrivateKey "ecdsa") }}
data:
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $cert.Cert }}
  tls.key: {{ b64enc $cert.Key }}
{{- end }}
{{- end }}
{{- end }}
