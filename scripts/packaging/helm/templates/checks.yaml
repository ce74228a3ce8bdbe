{{- /*
Rejects what values.schema.json cannot express or explain, and upgrades that would damage a running cluster.
Renders nothing. Messages never include a secret.
*/}}
{{- $name := include "tidemark.name" . }}
{{- $values := .Values }}

{{- /* A CronJob's name has at most 52 characters, and this one ends with "-backup". */}}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,44}$" $name) }}
  {{- fail (cat "choose another release name:" $name
    "must start with a letter, and have at most 45 letters, digits and hyphens") }}
{{- end }}
{{- if not $values.image }}
  {{- fail "image is required: build it as docs/containers.md describes, and push it to your registry" }}
{{- end }}

{{- /* The server takes half of the limit, and needs 64 MiB for each core. */}}
{{- $mebibytes := mul (regexFind "^[0-9]+" $values.memory) (ternary 1024 1 (hasSuffix "Gi" $values.memory)) }}
{{- $needed := max 256 (mul 128 $values.cores) }}
{{- if lt $mebibytes $needed }}
  {{- fail (printf "memory must be at least %dMi if cores is %v" $needed $values.cores) }}
{{- end }}

{{- $given := or $values.secret.sharedSecret $values.secret.adminPassword }}
{{- if and $values.existingSecret $given }}
  {{- fail "set either existingSecret or secret, not both" }}
{{- else if not (or $values.existingSecret $given) }}
  {{- fail (cat "set existingSecret, or secret.sharedSecret and secret.adminPassword."
    "To keep a Secret that the chart has created, set existingSecret to" $name) }}
{{- else if $given }}
  {{- if lt (len ($values.secret.sharedSecret | default "")) 32 }}
    {{- fail "secret.sharedSecret must have at least 32 bytes: create one with `openssl rand -hex 32`" }}
  {{- else if not (regexMatch "^[^\r\n]+$" ($values.secret.adminPassword | default "")) }}
    {{- fail "secret.adminPassword must not be empty or contain a line break" }}
  {{- end }}
{{- end }}

{{- $reserved := dict
  "HOSTNAME|JOIN|BIND_ADDRESS|HTTP_BIND_ADDRESS" "the chart sets the addresses"
  "ENGINE_CORES" "set cores instead"
  "NODES_(SHARED|ACCEPTED)_SECRET|ADMIN_PASSWORD|INFLUX_PASSWORD" "it comes from the Secret"
  "HTTP_AUTH_ENABLED|ADMIN_USER|INFLUX_USERNAME" "the chart always enables authentication, for the user admin"
  "HTTP_(ENABLED|HTTPS_ENABLED|PING_AUTH_ENABLED)" "the probes need plain HTTP without a login"
  "HTTP_SHUTDOWN_DRAIN_PERIOD" "the pod's grace period depends on it"
  "(META|DATA|DATA_WAL|HINTED_HANDOFF)_DIR" "the data must stay on the pod's volume"
  "CONFIG_PATH|POD_NAME|MAINTENANCE_MODE" "the chart sets it" }}
{{- range $variable, $value := $values.env }}
  {{- if not (regexMatch "^[A-Z_][A-Z0-9_]*$" $variable) }}
    {{- fail (printf "env.%s is not a variable's name, such as TIDEMARK_LOGGING_LEVEL" $variable) }}
  {{- end }}
  {{- range $pattern, $reason := $reserved }}
    {{- if regexMatch (printf "^(TIDEMARK_|INFLUXDB_)?(%s)$" $pattern) $variable }}
      {{- fail (printf "env.%s cannot be set: %s" $variable $reason) }}
    {{- end }}
  {{- end }}
  {{- if not (or (kindIs "string" $value) (kindIs "map" $value)) }}
    {{- fail (cat (print "env." $variable) "must be a string: put it in quotes, or use --set-string."
      "Otherwise YAML changes values such as 01234567, 1.10 and no") }}
  {{- end }}
{{- end }}

{{- with $values.backup }}
  {{- $cron := "^(@(hourly|daily|weekly|monthly)|[-0-9*/,]+( +[-0-9*/,?]+){2}( +[-0-9A-Za-z*/,?]+){2})$" }}
  {{- if not (regexMatch $cron (.schedule | default "")) }}
    {{- fail "backup.schedule must have the five fields of cron, such as \"0 3 * * *\"" }}
  {{- else if eq (empty .claim) (empty .s3) }}
    {{- fail "set exactly one of backup.claim and backup.s3" }}
  {{- else if regexMatch (printf "^data-%s-[0-9]+$" $name) (.claim | default "") }}
    {{- fail "backup.claim is the volume of a node: create a separate claim for the backups" }}
  {{- end }}
{{- end }}

{{- /* A name that stayed in the list would let a later upgrade remove a new node of the same name. */}}
{{- range $pod := $values.decommissioned }}
  {{- if not (regexMatch (printf "^%s-[0-9]+$" $name) $pod) }}
    {{- fail (printf "decommissioned must list pods such as %s-3, not %s" $name $pod) }}
  {{- else if lt (atoi (trimPrefix (print $name "-") $pod)) (int $values.replicas) }}
    {{- fail (printf "decommissioned lists %s, which replicas includes: lower replicas, or unlist it" $pod) }}
  {{- end }}
{{- end }}

{{- /* The claims outlive `helm uninstall` and `kubectl scale`. The schema allows at most 30 nodes. */}}
{{- $nodes := include "tidemark.live" (list . "apps/v1" "StatefulSet" $name) | fromJson }}
{{- $claimed := list }}
{{- range $ordinal := until (int (max 30 (dig "spec" "replicas" 0 $nodes))) }}
  {{- $pod := printf "%s-%d" $name $ordinal }}
  {{- $claim := include "tidemark.live" (list $ "v1" "PersistentVolumeClaim" (print "data-" $pod))
    | fromJson }}
  {{- if $claim }}
    {{- $claimed = append $claimed $ordinal }}
  {{- end }}
  {{- $exists := or $claim (lt $ordinal (int (dig "spec" "replicas" 0 $nodes))) }}
  {{- $kept := lt $ordinal (int $values.replicas) }}
  {{- if and $exists (not $kept) (not (has $pod ($values.decommissioned | default list))) }}
    {{- fail (cat "this value of replicas would remove" $pod "with its data in" (printf "data-%s." $pod)
      "Raise replicas, or decommission its node and then list it in decommissioned;"
      "see docs/containers.md#change-the-number-of-nodes") }}
  {{- end }}
{{- end }}
{{- if and (not $nodes) (deepEqual $claimed (list 0)) (gt (int $values.replicas) 1) }}
  {{- fail (cat "only" (printf "data-%s-0" $name) "exists, and a standalone server refuses to start with a"
    "list of nodes: install with replicas: 1, and then raise it in an upgrade") }}
{{- end }}

{{- with $nodes }}
  {{- /* Nodes that restart with another shared secret cannot reach those that have not restarted yet. */}}
  {{- $next := $values.existingSecret | default $name }}
  {{- range (first .spec.template.spec.containers).env }}
    {{- $previous := dig "valueFrom" "secretKeyRef" "name" $next . }}
    {{- if and (eq .name "TIDEMARK_NODES_SHARED_SECRET") (ne $previous $next) }}
      {{- $old := include "tidemark.live" (list $ "v1" "Secret" $previous) | fromJson }}
      {{- $new := include "tidemark.live" (list $ "v1" "Secret" $next) | fromJson }}
      {{- range $key, $value := dict
        "shared-secret" $values.secret.sharedSecret "admin-password" $values.secret.adminPassword }}
        {{- $wanted := dig "data" $key ($value | default "" | b64enc) $new }}
        {{- if and $old (ne (dig "data" $key "" $old) $wanted) }}
          {{- fail (cat "the nodes use the Secret" $previous "and can switch to" $next "only if its" $key
            "is the same; see docs/containers.md#secrets") }}
        {{- end }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
