{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "raftkv.metadata" (list . "") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "raftkv.labels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              {{- include "raftkv.labels" . | nindent 14 }}
      ports: [{port: 8088}, {port: 8080}, {port: 6000}]
    - from:
        - podSelector:
            matchLabels:
              {{- include "raftkv.jobLabels" . | nindent 14 }}
      ports: [{port: 8080}, {port: 6000}]
    - from: {{ .Values.networkPolicy.clients | default (list (dict "podSelector" dict)) | toJson }}
      ports: [{port: 8080}{{ if .Values.etcd.enabled }}, {port: 2379}{{ end }}]
{{- end }}
