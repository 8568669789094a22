{{- if .Values.serviceMonitor.enabled }}
{{- $name := include "raftkv.name" . }}
{{- $job := printf "raftkv-%s-%s" .Release.Namespace $name }}
{{- $metadata := include "raftkv.metadata" (list . "") | fromYaml }}
{{- $_ := merge $metadata.labels .Values.serviceMonitor.labels }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- toYaml $metadata | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "raftkv.labels" . | nindent 6 }}
  endpoints:
    - port: metrics
      scheme: https
      authorization:
        credentials:
          name: {{ required "set serviceMonitor.tokenSecret to a Secret whose key `token` is from `raftkv token add prometheus --metrics`" .Values.serviceMonitor.tokenSecret | quote }}
          key: token
      tlsConfig:
        serverName: {{ $name }}.{{ .Release.Namespace }}.svc
        ca:
          secret: {name: {{ include "raftkv.tlsSecret" . }}, key: {{ empty .Values.tls.existingSecret | ternary "ca.pem" "ca.crt" }}}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ $job }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- toYaml $metadata | nindent 2 }}
spec:
  {{- .Files.Get "files/alerts.yml" | replace "RAFTKV_JOB" $job | nindent 2 }}
{{- end }}
