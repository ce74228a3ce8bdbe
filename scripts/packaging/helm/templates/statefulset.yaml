{{- /* Kubernetes rejects changes to serviceName, podManagementPolicy, selector and volumeClaimTemplates. */}}
{{- $name := include "tidemark.name" . }}
{{- /*
A restore keeps existing objects, so nodes that are installed for one must not create a database or users.
Running nodes keep the variables that they have, because a change would restart them.
*/}}
{{- $env := deepCopy (.Values.env | default dict) }}
{{- if (.Values.backup | default dict).restorePod }}
  {{- $running := dict }}
  {{- with include "tidemark.live" (list . "apps/v1" "StatefulSet" $name) | fromJson }}
    {{- range (first .spec.template.spec.containers).env }}
      {{- $_ := set $running .name true }}
    {{- end }}
  {{- end }}
  {{- range keys $env }}
    {{- if and (regexMatch "^INFLUXDB_(DB|(READ_|WRITE_)?USER(_PASSWORD)?)$" .) (not (hasKey $running .)) }}
      {{- $_ := unset $env . }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $secret := include "tidemark.secretName" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ .Values.replicas }}
  # The first pod does not become ready until the others run. With this policy, Kubernetes before 1.34 ignores
  # minReadySeconds, so the readiness probe alone tells a rollout when the next pod can stop.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: {{ $name }}}
  template:
    metadata:
      labels: {app: {{ $name }}}
    spec:
      # Covers the drain period and a shutdown of at most 30 seconds.
      terminationGracePeriodSeconds: 45
      {{- include "tidemark.pod" . | nindent 6 }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: {{ $name }}}
      containers:
        - name: tidemark
          {{- include "tidemark.container" . | nindent 10 }}
          args: ["tidemarkd", "run", "-config", "/etc/tidemark/tidemark.conf"]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: TIDEMARK_HOSTNAME
              value: "$(POD_NAME).{{ $name }}-nodes"
            {{- /*
            A standalone server with data refuses `join`. When it grows, a rollout restarts it with this
            variable only after the new pods are ready, and by then it is a member of a cluster.
            */}}
            {{- if gt (int .Values.replicas) 1 }}
            - name: TIDEMARK_JOIN
              value: "{{ include "tidemark.addresses" (list . 8088) | replace "," ",\\\n                " }}"
            {{- end }}
            - name: TIDEMARK_BIND_ADDRESS
              value: ":8088"
            - name: TIDEMARK_NODES_SHARED_SECRET
              valueFrom: {secretKeyRef: {name: {{ $secret }}, key: shared-secret}}
            - name: TIDEMARK_NODES_ACCEPTED_SECRET
              valueFrom: {secretKeyRef: {name: {{ $secret }}, key: accepted-secret, optional: true}}
            - name: TIDEMARK_HTTP_BIND_ADDRESS
              value: ":8086"
            - name: TIDEMARK_HTTP_AUTH_ENABLED
              value: "true"
            - name: INFLUXDB_ADMIN_USER
              value: admin
            - name: INFLUXDB_ADMIN_PASSWORD
              valueFrom: {secretKeyRef: {name: {{ $secret }}, key: admin-password}}
            # For the tools in `kubectl exec`.
            {{- include "tidemark.login" . | nindent 12 }}
            - name: MAINTENANCE_MODE
              valueFrom: {configMapKeyRef: {name: {{ $name }}-maintenance, key: enabled, optional: true}}
            - name: TIDEMARK_HTTP_SHUTDOWN_DRAIN_PERIOD
              value: "5s"
            - name: TIDEMARK_ENGINE_CORES
              value: "{{ .Values.cores }}"
            {{- range $variable, $value := $env }}
            - name: {{ quote $variable }}
              {{- if kindIs "string" $value }}
              {{- /* Kubernetes reads $$ as a literal $. */}}
              value: {{ replace "$" "$$" $value | quote }}
              {{- else }}
              valueFrom: {{ toJson $value }}
              {{- end }}
            {{- end }}
          ports:
            - {name: http, containerPort: 8086}
            - {name: rpc, containerPort: 8088}
          resources:
            requests: {cpu: "{{ .Values.cores }}", memory: {{ .Values.memory }}}
            limits: {memory: {{ .Values.memory }}}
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
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
