{{- /* For one node, a budget would either allow every eviction or block every drain of its machine. */}}
{{- if gt (int .Values.replicas) 1 }}
{{- $name := include "tidemark.name" . -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: {{ $name }}}
{{- end }}
