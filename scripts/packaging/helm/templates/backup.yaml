{{- /*
Backups and restores go through the HTTP API, because another pod cannot mount a node's volume. These pods
have their own label key, so that no release counts them as nodes, whatever its name.
*/}}

{{- define "tidemark.toolPod" -}}
{{ include "tidemark.pod" . }}
{{- with .Values.backup.claim }}
# The cluster remembers each repository directory by host name, and would get a new entry from every job.
hostname: {{ include "tidemark.name" $ }}-backup
volumes:
  - {name: backups, persistentVolumeClaim: {claimName: {{ quote . }}}}
{{- end }}
{{- end }}

{{- define "tidemark.toolContainer" -}}
{{ include "tidemark.container" . }}
{{- $requests := dict "cpu" "100m" "memory" "256Mi" }}
resources: {{ .Values.backup.resources | default (dict "requests" $requests) | toJson }}
{{- with .Values.backup.s3 }}
envFrom:
  - secretRef: {name: {{ quote .existingSecret }}}
{{- else }}
volumeMounts:
  - {name: backups, mountPath: /backups}
{{- end }}
{{- end }}

{{- with .Values.backup }}
{{- $name := include "tidemark.name" $ }}
{{- $repository := include "tidemark.repository" $ | quote }}
{{- /* Unlike the Service, these names also reach a node that is unready because its disk is full. */}}
{{- $hosts := include "tidemark.addresses" (list $ 8086) | quote }}
{{- $keep := .keep | default (dict "within" "7d" "daily" 7 "weekly" 4 "monthly" 6) }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
spec:
  schedule: {{ quote .schedule }}
  timeZone: Etc/UTC
  # During a restore, a job could prune the snapshot, or add one of a cluster that is still empty.
  suspend: {{ .restorePod | default false }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A run that hangs must not prevent the next day's, which resumes it.
      activeDeadlineSeconds: {{ mul 23 3600 }}
      template:
        metadata:
          labels: {tidemark-tool: {{ $name }}-backup}
        spec:
          restartPolicy: Never
          {{- include "tidemark.toolPod" $ | nindent 10 }}
          # Keeps the tools from being process 1, which ignores SIGTERM unless it has a handler.
          shareProcessNamespace: true
          # The prune starts only if the backup has succeeded.
          initContainers:
            - name: backup
              {{- include "tidemark.toolContainer" $ | nindent 14 }}
              env: {{- include "tidemark.login" $ | nindent 16 }}
              args: [tidemarkd, backup, -host, {{ $hosts }}, {{ $repository }}]
          containers:
            - name: prune
              {{- include "tidemark.toolContainer" $ | nindent 14 }}
              env: {{- include "tidemark.login" $ | nindent 16 }}
              args:
                - tidemarkd
                - backup
                - prune
                # Other clusters may use the repository too, such as the lost one that this one replaces.
                - -host
                - {{ $hosts }}
                {{- range $rule, $value := $keep }}
                - -keep-{{ $rule }}={{ toJson $value | trimAll "\"" }}
                {{- end }}
                - {{ $repository }}
{{- if .restorePod }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-restore
spec:
  # Two pods on different machines could not both mount the claim.
  strategy: {type: Recreate}
  selector:
    matchLabels: {tidemark-tool: {{ $name }}-restore}
  template:
    metadata:
      labels: {tidemark-tool: {{ $name }}-restore}
    spec:
      {{- include "tidemark.toolPod" $ | nindent 6 }}
      containers:
        - name: restore
          {{- include "tidemark.toolContainer" $ | nindent 10 }}
          env: {{- include "tidemark.login" $ | nindent 12 }}
            - name: MAINTENANCE_MODE
              value: "true"
          args: [tidemarkd]
{{- end }}
{{- end }}
