# For clients, and for pods that join. It leads to the pods that are ready.
apiVersion: v1
kind: Service
metadata:
  {{- include "raftkv.metadata" (list . "") | nindent 2 }}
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
