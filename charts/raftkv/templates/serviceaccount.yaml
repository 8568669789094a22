{{- $account := include "raftkv.nodeAccount" . -}}
{{- if has (trimPrefix (include "raftkv.name" .) $account) (list "-rollout" "-secrets") -}}
{{- fail "serviceAccount.name is the account of a Job, whose permissions the nodes must not have; choose another" -}}
{{- end -}}
{{- if (.Values.serviceAccount).create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- set (include "raftkv.metadata" (list . "") | fromYaml) "name" $account | toYaml | nindent 2 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations:
    {{- include "raftkv.annotations" . | indent 4 }}
  {{- end }}
{{- else if (.Values.serviceAccount).annotations }}
{{- fail "serviceAccount.annotations needs serviceAccount.create=true" }}
{{- end }}
