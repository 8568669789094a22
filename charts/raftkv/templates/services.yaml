{{- $service := .Values.service | default dict -}}
{{- $isExternal := ne ($service.type | default "ClusterIP") "ClusterIP" -}}
# For clients, and for pods that join. It leads to the pods that are ready.
apiVersion: v1
kind: Service
metadata:
  {{- include "raftkv.metadata" (list . "") | nindent 2 }}
  {{- with and (not $isExternal) $service.annotations }}
  annotations:
    {{- include "raftkv.annotations" . | indent 4 }}
  {{- end }}
spec:
  selector:
    {{- include "raftkv.labels" . | nindent 4 }}
  ports:
    - {name: https, port: 8080}
    - {name: management, port: 6000}
    {{- if .Values.etcd.enabled }}
    - {name: etcd, port: 2379}
    {{- end }}
---
# Gives each pod its name in DNS, also before it is ready: members must find each other first.
apiVersion: v1
kind: Service
metadata:
  {{- include "raftkv.metadata" (list . "-members") | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "raftkv.labels" . | nindent 4 }}
  ports:
    - {name: raft, port: 8088}
    - {name: metrics, port: 8080}
{{- if $isExternal }}
---
# For clients outside Kubernetes. It does not lead to the management port.
apiVersion: v1
kind: Service
metadata:
  {{- include "raftkv.metadata" (list . "-external") | nindent 2 }}
  {{- with $service.annotations }}
  annotations:
    {{- include "raftkv.annotations" . | indent 4 }}
  {{- end }}
spec:
  type: {{ $service.type }}
  selector:
    {{- include "raftkv.labels" . | nindent 4 }}
  ports:
    - {name: https, port: 8080}
    {{- if .Values.etcd.enabled }}
    - {name: etcd, port: 2379}
    {{- end }}
{{- end }}
