# A three-node cluster for Kubernetes. Build the image from Containerfile, set `image` below, and then run:
#     kubectl create secret generic tidemark --from-literal=shared-secret="$(openssl rand -hex 32)" \
#         --from-literal=admin-password=change-me
#     kubectl apply --filename scripts/packaging/kubernetes.yaml
# docs/containers.md has the next steps.
#
# Generated from scripts/packaging/helm. To update it, run: TIDEMARK_REGENERATE=1 scripts/checks/test-chart
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tidemark
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: tidemark}
---
apiVersion: v1
kind: Service
metadata:
  name: tidemark-nodes
spec:
  clusterIP: None
  # The nodes must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector: {app: tidemark}
  ports:
    - {name: rpc, port: 8088}
---
apiVersion: v1
kind: Service
metadata:
  name: tidemark
spec:
  selector: {app: tidemark}
  ports:
    - {name: http, port: 8086}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tidemark
spec:
  serviceName: tidemark-nodes
  replicas: 3
  # The first pod does not become ready until the others run. With this policy, Kubernetes before 1.34 ignores
  # minReadySeconds, so the readiness probe alone tells a rollout when the next pod can stop.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: tidemark}
  template:
    metadata:
      labels: {app: tidemark}
    spec:
      # Covers the drain period and a shutdown of at most 30 seconds.
      terminationGracePeriodSeconds: 45
      # Service links would add variables with the prefix of Tidemark's configuration overrides.
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        fsGroup: 8086
        fsGroupChangePolicy: OnRootMismatch
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: tidemark}
      containers:
        - name: tidemark
          image: localhost/tidemark
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          args: ["tidemarkd", "run", "-config", "/etc/tidemark/tidemark.conf"]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: TIDEMARK_HOSTNAME
              value: "$(POD_NAME).tidemark-nodes"
            - name: TIDEMARK_JOIN
              value: "tidemark-0.tidemark-nodes:8088,\
                tidemark-1.tidemark-nodes:8088,\
                tidemark-2.tidemark-nodes:8088"
            - name: TIDEMARK_BIND_ADDRESS
              value: ":8088"
            - name: TIDEMARK_NODES_SHARED_SECRET
              valueFrom: {secretKeyRef: {name: tidemark, key: shared-secret}}
            - name: TIDEMARK_NODES_ACCEPTED_SECRET
              valueFrom: {secretKeyRef: {name: tidemark, key: accepted-secret, optional: true}}
            - name: TIDEMARK_HTTP_BIND_ADDRESS
              value: ":8086"
            - name: TIDEMARK_HTTP_AUTH_ENABLED
              value: "true"
            - name: INFLUXDB_ADMIN_USER
              value: admin
            - name: INFLUXDB_ADMIN_PASSWORD
              valueFrom: {secretKeyRef: {name: tidemark, key: admin-password}}
            # For the tools in `kubectl exec`.
            - name: INFLUX_USERNAME
              value: admin
            - name: INFLUX_PASSWORD
              valueFrom: {secretKeyRef: {name: tidemark, key: admin-password}}
            - name: MAINTENANCE_MODE
              valueFrom: {configMapKeyRef: {name: tidemark-maintenance, key: enabled, optional: true}}
            - name: TIDEMARK_HTTP_SHUTDOWN_DRAIN_PERIOD
              value: "5s"
            - name: TIDEMARK_ENGINE_CORES
              value: "2"
          ports:
            - {name: http, containerPort: 8086}
            - {name: rpc, containerPort: 8088}
          resources:
            requests: {cpu: "2", memory: 4Gi}
            limits: {memory: 4Gi}
          # Allows a day for a new cluster to form, for WAL replay, and for tools in maintenance mode.
          startupProbe:
            httpGet:
              path: /ping
              port: http
            periodSeconds: 5
            failureThreshold: 17280
          livenessProbe:
            httpGet:
              path: /ping
              port: http
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /ready
              port: http
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          volumeMounts:
            - {name: data, mountPath: /var/lib/tidemark}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 100Gi}
