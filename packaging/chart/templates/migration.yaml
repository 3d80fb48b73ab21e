{{- if and .Values.standby.enabled .Values.standby.source }}
{{- $secrets := dict }}
{{- if ne .Values.tls.mode "none" }}
{{- $_ := set $secrets "client" (print (include "jangada.name" .) "-client") }}
{{- end }}
{{- with .Values.standby.sourceSecret }}
{{- $_ := set $secrets "source" . }}
{{- end }}
# Keeps the standby up to date (docs/operating/migration.md). Only an operator finishes the move.
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "jangada.metadata" (list . "-migrate") | nindent 2 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: &labels
      app.kubernetes.io/name: jangada
      app.kubernetes.io/instance: {{ .Release.Name }}
      app.kubernetes.io/component: migration
  template:
    metadata:
      labels: *labels
    spec:
      {{- include "jangada.pod" . | nindent 6 }}
      containers:
        - name: migrate
          {{- include "jangada.container" . | nindent 10 }}
          command: [/usr/local/bin/jangada, migrate]
          args:
            - --from={{ join "," .Values.standby.source }}
            {{- if .Values.standby.sourceSecret }}
            - --from-cacert=/etc/jangada/source/ca.crt
            - --from-cert=/etc/jangada/source/tls.crt
            - --from-key=/etc/jangada/source/tls.key
            {{- end }}
          env:
            - {name: JANGADA_ENDPOINTS, value: {{ include "jangada.endpoints" . | quote }}}
            {{- include "jangada.clientEnv" . | nindent 12 }}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          volumeMounts:
            {{- range $volume, $_ := $secrets }}
            - {name: {{ $volume }}, mountPath: /etc/jangada/{{ $volume }}, readOnly: true}
            {{- end }}
      volumes:
        {{- range $volume, $secret := $secrets }}
        - {name: {{ $volume }}, secret: {secretName: {{ $secret }}, defaultMode: 0440}}
        {{- end }}
{{- end }}
