{{- $name := include "jangada.name" . }}
{{- $scheme := include "jangada.scheme" . }}
{{- $domain := include "jangada.domain" . }}

{{- /* Kubernetes deletes surplus pods at once, and those that stay must be able to remove them. */}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if le (mul 2 $.Values.replicas) (int .spec.replicas) }}
{{- fail (printf "%v of %v members are no majority, so the cluster would stop; shrink it in steps that keep more than half" $.Values.replicas .spec.replicas) }}
{{- end }}
{{- end }}
{{- if and .Values.standby.enabled (not .Values.restore.from) }}
{{- fail "a standby starts from a snapshot of its source; name that in restore.from" }}
{{- end }}
{{- if and .Values.backup.continuous (not .Values.backup.url) }}
{{- fail "continuous backups need backup.url" }}
{{- end }}
{{- if not (or .Values.storage.persistent (and .Values.backup.continuous .Values.restore.from)) }}
{{- fail "without persistent volumes, the data goes with the pods; set backup.continuous, and the value of backup.url in restore.from" }}
{{- end }}
{{- if hasKey .Values.flags "force-new-cluster" }}
{{- fail "every pod would force a cluster of its own; name the survivor in flags.force-new-cluster-on" }}
{{- end }}
{{- if and (eq .Values.compaction.mode "revision") (regexMatch "[hms]" (toString .Values.compaction.retention)) }}
{{- fail "with compaction.mode revision, compaction.retention is a number of revisions" }}
{{- end }}
{{- range list .Values.backup.url .Values.restore.from }}
{{- if and (regexMatch "^(/|file:)" .) (not (and $.Values.backup.volumeClaim (regexMatch "^(file://)?/backups(/|$)" .))) }}
{{- fail (printf "all members must share the directory %s; set backup.volumeClaim, and use a path below /backups" .) }}
{{- end }}
{{- end }}

{{- /* The server's flags, and the Secrets that appear below /etc/jangada. */}}
{{- $secrets := dict }}
{{- $flags := dict
  "name" "$(POD_NAME)"
  "data-dir" "/var/lib/jangada/data"
  "listen-client-urls" (print $scheme "://0.0.0.0:2379")
  "listen-peer-urls" (print $scheme "://0.0.0.0:2380")
  "listen-metrics-urls" "http://0.0.0.0:2381"
  "advertise-client-urls" (print $scheme "://$(POD_NAME)." $domain ":2379")
  "initial-advertise-peer-urls" (print $scheme "://$(POD_NAME)." $domain ":2380")
  "initial-cluster-state" "auto"
  "initial-cluster-file" "/etc/jangada/members/members"
  "auto-compaction-mode" .Values.compaction.mode
  "auto-compaction-retention" .Values.compaction.retention }}
{{- if eq .Values.tls.mode "none" }}
{{- $_ := set $secrets "cluster" (print $name "-cluster") }}
{{- $_ = set $flags "cluster-secret-file" "/etc/jangada/cluster/password" }}
{{- else }}
{{- range list "server" "peer" "client" }}
{{- $_ := set $secrets . (print $name "-" .) }}
{{- end }}
{{- /* All peers share one certificate with a wildcard, which names none of their addresses. */}}
{{- $_ := merge $flags (dict
  "cert-file" "/etc/jangada/server/tls.crt"
  "key-file" "/etc/jangada/server/tls.key"
  "peer-cert-file" "/etc/jangada/peer/tls.crt"
  "peer-key-file" "/etc/jangada/peer/tls.key"
  "peer-trusted-ca-file" "/etc/jangada/peer/ca.crt"
  "peer-client-cert-auth" true
  "peer-skip-client-san-verification" true) }}
{{- if .Values.tls.clientCertificates }}
{{- $_ := merge $flags (dict "trusted-ca-file" "/etc/jangada/server/ca.crt" "client-cert-auth" true) }}
{{- end }}
{{- end }}
{{- /* A standby has the users of its source. */}}
{{- if and .Values.auth.enabled (not .Values.standby.enabled) }}
{{- $_ := set $secrets "root" (include "jangada.passwordSecret" .) }}
{{- $_ = set $flags "root-password-file" "/etc/jangada/root/password" }}
{{- end }}
{{- with .Values.backup }}
{{- if .url }}
{{- $_ := merge $flags (dict "backup-url" .url "backup-interval" .interval "backup-keep" .keep) }}
{{- $_ = set $flags "backup-keep-daily" .keepDaily }}
{{- $_ = set $flags "backup-continuous" .continuous }}
{{- end }}
{{- if and .keySecret (or .url $.Values.restore.from) }}
{{- $_ := set $secrets "backup" .keySecret }}
{{- $_ = set $flags "backup-key-file" "/etc/jangada/backup/key.txt" }}
{{- end }}
{{- end }}
{{- with .Values.restore.from }}
{{- $_ := set $flags "restore-from" . }}
{{- $_ = set $flags "restore-standby" $.Values.standby.enabled }}
{{- end }}
{{- with .Values.restore.to }}
{{- $_ := set $flags "restore-to" . }}
{{- end }}
{{- if .Values.consul.enabled }}
{{- $_ := set $flags "listen-consul-urls" (print $scheme "://0.0.0.0:8500") }}
{{- $_ = set $flags "listen-consul-dns" "0.0.0.0:8600" }}
{{- $_ = set $flags "consul-check-networks" (join "," .Values.consul.checkNetworks) }}
{{- end }}
{{- if .Values.holdClusterVersion }}
{{- $_ := set $flags "hold-cluster-version" true }}
{{- end }}
{{- range $flag, $value := .Values.flags }}
{{- $_ := set $flags $flag $value }}
{{- end }}
# The members follow this file while they run, so a change of size restarts none of them.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "jangada.metadata" (list . "-members") | nindent 2 }}
data:
  members: |
    {{- range until (int .Values.replicas) }}
    {{ $name }}-{{ . }}={{ $scheme }}://{{ $name }}-{{ . }}.{{ $domain }}:2380
    {{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "jangada.metadata" (list . "") | nindent 2 }}
  annotations: {{ toJson .Values.serviceAccount.annotations }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "jangada.metadata" (list . "") | nindent 2 }}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ .Values.replicas }}
  # No member becomes ready before all have answered.
  podManagementPolicy: Parallel
  # A rolling restart goes on once the others count the last member as healthy.
  minReadySeconds: 5
  selector:
    matchLabels:
      {{- include "jangada.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "jangada.selector" . | nindent 8 }}
        {{- range $label, $value := .Values.podLabels }}
        {{ $label }}: {{ quote $value }}
        {{- end }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "jangada.pod" . | nindent 6 }}
      topologySpreadConstraints:
        {{- range $key, $rule := dict "kubernetes.io/hostname" .Values.spread.nodes "topology.kubernetes.io/zone" .Values.spread.zones }}
        {{- if ne $rule "none" }}
        - topologyKey: {{ $key }}
          maxSkew: 1
          whenUnsatisfiable: {{ $rule }}
          {{- /* Otherwise fewer nodes than members would count as an even spread. The number is
                 the most replicas, so that a change of the size restarts no pod. */}}
          {{- if and (eq $rule "DoNotSchedule") (hasSuffix "hostname" $key) }}
          minDomains: 9
          {{- end }}
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels:
              {{- include "jangada.selector" $ | nindent 14 }}
        {{- end }}
        {{- end }}
      containers:
        - name: jangada
          {{- include "jangada.container" . | nindent 10 }}
          command: [/usr/local/bin/jangada, server]
          args:
            {{- /* Helm reads whole numbers as floats, and would print large ones as 1e+06. */}}
            {{- range $flag, $value := $flags }}
            - {{ print "--" $flag "=" (kindIs "float64" $value | ternary (int64 $value) $value) | quote }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: JANGADA_ENDPOINTS, value: "{{ $scheme }}://$(POD_NAME).{{ $domain }}:2379"}
            {{- include "jangada.clientEnv" . | nindent 12 }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          {{- with .Values.backup.credentialsSecret }}
          envFrom:
            - secretRef: {name: {{ . }}}
          {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
            {{- if .Values.consul.enabled }}
            - {name: consul, containerPort: 8500}
            - {name: dns, containerPort: 8600, protocol: UDP}
            - {name: dns-tcp, containerPort: 8600}
            {{- end }}
          # The start after a crash may read the whole store: allow ten minutes.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            failureThreshold: 300
          # It does not depend on a quorum, because a restart would not bring one back.
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 3
            timeoutSeconds: 5
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/jangada}
            - {name: tmp, mountPath: /tmp}
            - {name: members, mountPath: /etc/jangada/members, readOnly: true}
            {{- range $volume, $_ := $secrets }}
            - {name: {{ $volume }}, mountPath: /etc/jangada/{{ $volume }}, readOnly: true}
            {{- end }}
            {{- if .Values.backup.volumeClaim }}
            - {name: backups, mountPath: /backups}
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: members, configMap: {name: {{ $name }}-members}}
        {{- range $volume, $secret := $secrets }}
        - {name: {{ $volume }}, secret: {secretName: {{ $secret }}, defaultMode: 0440}}
        {{- end }}
        {{- with .Values.backup.volumeClaim }}
        - {name: backups, persistentVolumeClaim: {claimName: {{ . }}}}
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
  {{- if not .Values.storage.persistent }}
        - {name: data, emptyDir: {}}
  {{- else }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
  {{- end }}
{{- if and .Values.disruptionBudget.enabled (gt (int .Values.replicas) 2) }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "jangada.metadata" (list . "") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "jangada.selector" . | nindent 6 }}
{{- end }}
