{{- /*
Gives the one order that lets the members begin an empty cluster. A tool that only renders the chart
calls every render an install, and would repeat the order after a loss of all volumes. `lookup`
finds nothing there, not even an empty list, so such a tool gets no Job.

The Job is no hook, because `helm install --wait` runs hooks only before or after the members are
ready. A cluster that is to begin from one particular backup gets none either.
*/}}
{{- if include "jangada.runsInit" . }}
{{- $name := include "jangada.name" . }}
{{- $secrets := eq .Values.tls.mode "none" | ternary (list "cluster") (list "client" "peer") }}
{{- /* A rollback to the first revision creates the Job again, which must then give no order. */}}
{{- range $hook, $option := dict "pre-install" "--allow-existing" "pre-rollback" "--help" }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "jangada.metadata" (list $ "-init") | nindent 2 }}
  annotations:
    helm.sh/hook: {{ $hook }}
data:
  option: {{ quote $option }}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "jangada.metadata" (list . "-init") | nindent 2 }}
spec:
  # The command gives up after a minute without any member, and a volume can take far longer.
  backoffLimit: 1000
  template:
    metadata:
      labels:
        app.kubernetes.io/name: jangada
        app.kubernetes.io/instance: {{ .Release.Name }}
        app.kubernetes.io/component: init
    spec:
      {{- include "jangada.pod" . | nindent 6 }}
      restartPolicy: OnFailure
      containers:
        - name: init
          {{- include "jangada.container" . | nindent 10 }}
          command: [/usr/local/bin/jangada, init]
          args:
            - $(OPTION)
            {{- if eq .Values.tls.mode "none" }}
            - --cluster-secret-file=/etc/jangada/cluster/password
            {{- else }}
            - --peer-cert-file=/etc/jangada/peer/tls.crt
            - --peer-key-file=/etc/jangada/peer/tls.key
            - --peer-trusted-ca-file=/etc/jangada/peer/ca.crt
            {{- end }}
          env:
            - name: OPTION
              valueFrom:
                configMapKeyRef: {name: {{ $name }}-init, key: option}
            - {name: JANGADA_ENDPOINTS, value: {{ include "jangada.endpoints" . | quote }}}
            {{- include "jangada.clientEnv" . | nindent 12 }}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          volumeMounts:
            {{- range $secrets }}
            - {name: {{ . }}, mountPath: /etc/jangada/{{ . }}, readOnly: true}
            {{- end }}
      volumes:
        {{- range $secrets }}
        - {name: {{ . }}, secret: {secretName: {{ $name }}-{{ . }}, defaultMode: 0440}}
        {{- end }}
{{- end }}
