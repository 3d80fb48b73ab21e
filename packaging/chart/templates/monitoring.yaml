{{- $name := include "jangada.name" . }}
{{- if .Values.monitoring.serviceMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "jangada.metadata" (list . "") | nindent 2 }}
    {{- range $label, $value := .Values.monitoring.labels }}
    {{ $label }}: {{ quote $value }}
    {{- end }}
spec:
  # Of the two Services, only that of the peers has this port. Its name becomes the label `job`.
  selector:
    matchLabels:
      app.kubernetes.io/name: jangada
      app.kubernetes.io/instance: {{ .Release.Name }}
  endpoints:
    - port: metrics
{{- end }}
{{- if .Values.monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "jangada.metadata" (list . "") | nindent 2 }}
    {{- range $label, $value := .Values.monitoring.labels }}
    {{ $label }}: {{ quote $value }}
    {{- end }}
spec:
  {{- $selector := printf "namespace=%q, job=\"%s-peers\"" .Release.Namespace $name }}
  {{- .Files.Get "files/alerts.yaml" | replace "job=\"jangada\"" $selector | fromYaml | toYaml | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "jangada.metadata" (list . "-dashboard") | nindent 2 }}
    grafana_dashboard: "1"
data:
  jangada.json: {{ .Files.Get "files/dashboard.json" | quote }}
{{- end }}
