{{/* The name of the StatefulSet, and the prefix of all other names. */}}
{{- define "tidemark.name" -}}
{{ .Release.Name }}{{ if not (contains "tidemark" .Release.Name) }}-tidemark{{ end }}
{{- end }}

{{/* The name of the Secret. It is quoted only if YAML could read it as a number or a boolean. */}}
{{- define "tidemark.secretName" -}}
{{ .Values.existingSecret | default (include "tidemark.name" .) | toYaml }}
{{- end }}

{{/* The addresses of all nodes, separated by commas. Arguments: the root context, the port. */}}
{{- define "tidemark.addresses" -}}
{{- $name := include "tidemark.name" (first .) }}
{{- range $ordinal := until (int (first .).Values.replicas) }}
{{- if $ordinal }},{{ end }}{{ $name }}-{{ $ordinal }}.{{ $name }}-nodes:{{ last $ }}
{{- end }}
{{- end }}

{{/*
An object in the release's namespace, as JSON. It is empty if the object does not exist, or if Helm is not
connected to a cluster. Arguments: the root context, the API version, the kind, the name.
*/}}
{{- define "tidemark.live" -}}
{{ lookup (index . 1) (index . 2) (first .).Release.Namespace (index . 3) | toJson }}
{{- end }}

{{/* The part of the spec that all pods share. */}}
{{- define "tidemark.pod" -}}
# Service links would add variables with the prefix of Tidemark's configuration overrides.
enableServiceLinks: false
automountServiceAccountToken: false
securityContext:
  fsGroup: 8086
  fsGroupChangePolicy: OnRootMismatch
  runAsNonRoot: true
  seccompProfile: {type: RuntimeDefault}
{{- with .Values.imagePullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The fields that all containers share. */}}
{{- define "tidemark.container" -}}
image: {{ toYaml .Values.image }}
imagePullPolicy: IfNotPresent
securityContext:
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
{{- end }}

{{/* The variables with which tools log in. */}}
{{- define "tidemark.login" -}}
- name: INFLUX_USERNAME
  value: admin
- name: INFLUX_PASSWORD
  valueFrom: {secretKeyRef: {name: {{ include "tidemark.secretName" . }}, key: admin-password}}
{{- end }}

{{/* The location of the backups, as tools name it. A volume's root belongs to root, so it is not used. */}}
{{- define "tidemark.repository" -}}
{{ with .Values.backup.s3 }}{{ .url }}{{ else }}/backups/tidemark{{ end }}
{{- end }}
