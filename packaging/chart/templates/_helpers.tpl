{{/* The name of all objects. A pod's label with the revision leaves room for 52 characters. */}}
{{- define "jangada.name" -}}
{{- contains "jangada" .Release.Name | ternary .Release.Name (print .Release.Name "-jangada") | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{/* The domain below which each member has its name. */}}
{{- define "jangada.domain" -}}
{{ include "jangada.name" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "jangada.scheme" -}}
{{ eq .Values.tls.mode "none" | ternary "http" "https" }}
{{- end }}

{{/* The client URLs of all members. */}}
{{- define "jangada.endpoints" -}}
{{- range until (int .Values.replicas) -}}
{{ if . }},{{ end }}{{ include "jangada.scheme" $ }}://{{ include "jangada.name" $ }}-{{ . }}.{{ include "jangada.domain" $ }}:2379
{{- end -}}
{{- end }}

{{/* Selects the members' pods. */}}
{{- define "jangada.selector" -}}
app.kubernetes.io/name: jangada
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/component: member
{{- end }}

{{- define "jangada.labels" -}}
app.kubernetes.io/name: jangada
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* An object's name, namespace and labels. Takes the root and the ending of the name. */}}
{{- define "jangada.metadata" -}}
{{- $root := first . -}}
name: {{ include "jangada.name" $root }}{{ last . }}
namespace: {{ $root.Release.Namespace }}
labels:
  {{- include "jangada.labels" $root | nindent 2 }}
{{- end }}

{{/* The common name and the DNS names of the three certificates, and their authorities. */}}
{{- define "jangada.certificates" -}}
{{- $name := include "jangada.name" . -}}
{{- $namespace := .Release.Namespace -}}
server:
  authority: ca
  commonName: {{ $name }}
  hosts:
    - localhost
    - {{ $name }}
    - {{ $name }}.{{ $namespace }}
    - {{ $name }}.{{ $namespace }}.svc
    - {{ $name }}.{{ $namespace }}.svc.{{ .Values.clusterDomain }}
    - "*.{{ $name }}-peers.{{ $namespace }}.svc"
    - "*.{{ include "jangada.domain" . }}"
    {{- range .Values.tls.extraHosts }}
    - {{ quote . }}
    {{- end }}
peer:
  authority: peer-ca
  commonName: {{ $name }}-peer
  hosts: ["*.{{ include "jangada.domain" . }}"]
client:
  authority: ca
  commonName: root
  hosts: []
{{- end }}

{{/* Not empty if the release has the Job of init.yaml. */}}
{{- define "jangada.runsInit" -}}
{{- if and .Release.IsInstall (not .Values.standby.enabled) (not .Values.restore.to) -}}
{{- if lookup "apps/v1" "StatefulSet" .Release.Namespace "" }}true{{ end -}}
{{- end -}}
{{- end }}

{{/* What all pods have in common. */}}
{{- define "jangada.pod" -}}
serviceAccountName: {{ include "jangada.name" . }}
automountServiceAccountToken: false
# A Service named etcd or jangada would set variables that the program reads.
enableServiceLinks: false
securityContext: {{ toJson .Values.podSecurityContext }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . }}
  {{- end }}
{{- end }}
{{- range $field := list "priorityClassName" "nodeSelector" "tolerations" "affinity" }}
{{- with get $.Values $field }}
{{ $field }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{- define "jangada.container" -}}
image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "jangada.passwordSecret" -}}
{{ .Values.auth.existingSecret | default (print (include "jangada.name" .) "-root") }}
{{- end }}

{{/* The variables with which `jangada` in a pod acts as root. */}}
{{- define "jangada.clientEnv" -}}
{{- $hasTls := ne .Values.tls.mode "none" }}
{{- if $hasTls }}
- {name: JANGADA_CACERT, value: /etc/jangada/client/ca.crt}
{{- end }}
{{- if and $hasTls .Values.tls.clientCertificates }}
- {name: JANGADA_CERT, value: /etc/jangada/client/tls.crt}
- {name: JANGADA_KEY, value: /etc/jangada/client/tls.key}
{{- else if .Values.auth.enabled }}
- {name: JANGADA_USER, value: root}
- name: JANGADA_PASSWORD
  valueFrom:
    secretKeyRef: {name: {{ include "jangada.passwordSecret" . }}, key: password}
{{- end }}
{{- end }}
