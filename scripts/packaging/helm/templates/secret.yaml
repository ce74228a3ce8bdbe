{{- /*
The Secret is a hook that is rendered only while it does not exist. It is therefore not part of the release:
no upgrade or rollback changes it, and it outlives `helm uninstall`, as the volumes that need it do.
*/}}
{{- if not .Values.existingSecret }}
{{- $name := include "tidemark.name" . }}
{{- $data := dict
  "shared-secret" (.Values.secret.sharedSecret | default "" | b64enc)
  "admin-password" (.Values.secret.adminPassword | default "" | b64enc) }}
{{- with include "tidemark.live" (list . "v1" "Secret" $name) | fromJson }}
  {{- $live := . }}
  {{- range $key, $value := $data }}
    {{- if and $value (ne $value (dig "data" $key "" $live)) }}
      {{- fail (cat "the Secret" $name "has another" $key "than the values, and the chart never changes it."
        "Correct the value, or replace secret with existingSecret; see docs/containers.md#secrets") }}
    {{- end }}
  {{- end }}
{{- else }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
data: {{- toYaml $data | nindent 2 }}
{{- end }}
{{- end }}
