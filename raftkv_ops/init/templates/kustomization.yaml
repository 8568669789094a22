# The cluster with pods that only wait, so that their volumes can be restored or recovered.
resources:
  - kubernetes/workload.yaml
  - kubernetes/nodes.yaml
  - kubernetes/credentials.yaml
  - kubernetes/tls.yaml
patches:
  - target: {kind: StatefulSet}
    patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata: {name: any}
      spec:
        template:
          spec:
            terminationGracePeriodSeconds: 1
            containers:
              - name: raftkv
                command: [sleep]
                args: [infinity]
                startupProbe: null
                livenessProbe: null
                readinessProbe: null
