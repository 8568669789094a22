# Written by `raftkv init`, and yours to edit. Adapt the resources and the volume's size and class.
# `raftkv deploy` sets `replicas`. Lower it only that way: the remaining members may have no majority.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: "${name}"
  namespace: "${namespace}"
  labels: &labels
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: "${name}"
spec:
  replicas: ${replicas}
  serviceName: ${name}-members
  podManagementPolicy: Parallel # no pod is ready before a majority runs
  # `raftkv deploy` replaces the pods. A rolling update would stop one while another is down.
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  selector:
    matchLabels: *labels
  template:
    metadata:
      labels: *labels
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false # a node refuses RAFTKV_ variables that it does not know
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: *labels
      containers:
        - name: raftkv
          image: "${image}"
          args: [serve, "/etc/raftkv/$(POD).toml"]
          env:
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            # The image sets these, and they would win over the file.
            - {name: RAFTKV_NODE__DATA_DIR, value: ""}
            - {name: RAFTKV_NODE__RAFT_BIND, value: ""}
            - {name: RAFTKV_STORAGE__USE, value: ""}
            - {name: RAFTKV_CONSENSUS__USE, value: ""}
            - {name: RAFTKV_TRANSPORT__HTTP__BIND, value: ""}
            - {name: RAFTKV_TRANSPORT__HTTP__MANAGEMENT_BIND, value: ""}
            - {name: RAFTKV_SECURITY__AUDIT_BYTES_MAX, value: 100MiB}
            # For commands in the pod, such as `raftkv status`.
            - {name: RAFTKV_URL, value: "https://localhost:8080"}
            - {name: RAFTKV_MANAGEMENT_URL, value: "https://localhost:6000"}
            - {name: RAFTKV_CA_FILE, value: /etc/raftkv/ca.pem}
            - {name: RAFTKV_TOKEN_FILE, value: /etc/raftkv/admin.token}
          lifecycle:
            preStop: # it serves until the Service has dropped it
              exec: {command: [sleep, "5"]}
          startupProbe:
            httpGet: &alive {scheme: HTTPS, port: 8080, path: /livez}
            periodSeconds: 5
            failureThreshold: 360 # a long log takes minutes to replay
          livenessProbe:
            httpGet: *alive
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {scheme: HTTPS, port: 8080, path: /readyz}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests: {cpu: 500m, memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: files, mountPath: /etc/raftkv, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: files
          projected:
            defaultMode: 288 # 0440
            sources:
              - configMap:
                  name: ${name}-nodes
              - secret:
                  name: ${name}-credentials
              - secret:
                  name: ${name}-tls
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
---
# For clients. It leads to the pods that are ready.
apiVersion: v1
kind: Service
metadata:
  name: "${name}"
  namespace: "${namespace}"
  labels: &labels
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: "${name}"
spec:
  selector: *labels
  ports:
    - {name: https, port: 8080}
    - {name: management, port: 6000}${etcd_port}
---
# Gives each pod its name in DNS, also before it is ready: members must find each other first.
apiVersion: v1
kind: Service
metadata:
  name: ${name}-members
  namespace: "${namespace}"
  labels: &labels
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: "${name}"
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: *labels
  ports:
    - {name: raft, port: 8088}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: "${name}"
  namespace: "${namespace}"
  labels: &labels
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: "${name}"
spec:
  maxUnavailable: 1
  selector:
    matchLabels: *labels
