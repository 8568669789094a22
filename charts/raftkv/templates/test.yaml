# `helm test` writes a key, which ends after a minute, and runs the doctor.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "raftkv.name" . }}-test-{{ include "raftkv.hash" . }}
  namespace: {{ .Release.Namespace | quote }}
  {{- include "raftkv.jobPodMetadata" (list . (dict "helm.sh/hook" "test" "raftkv/config" "")) | nindent 2 }}
spec:
  {{- include "raftkv.pod" . | nindent 2 }}
  automountServiceAccountToken: false
  restartPolicy: Never
  containers:
    - name: test
      {{- include "raftkv.container" . | nindent 6 }}
      command: [sh, -ec]
      args:
        - |
          raftkv put helm-test ok --ttl 60
          # DNS may keep the old address of a replaced pod for 30 seconds.
          for _ in 1 2 3 4 5; do raftkv doctor >/dev/null && break; sleep 10; done
          raftkv doctor
      env:
        {{- include "raftkv.env" (list . (include "raftkv.name" .)) | nindent 8 }}
      resources: {{ toJson .Values.jobs.resources }}
      volumeMounts:
        - {name: files, mountPath: /etc/raftkv, readOnly: true}
  volumes:
    {{- include "raftkv.volumes" . | nindent 4 }}
