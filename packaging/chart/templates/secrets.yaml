{{- /*
What Helm generates, it finds again at the next upgrade. A Secret that was deleted is generated
anew. The Secrets outlast the release, like the volumes whose members need them.
*/}}
{{- $name := include "jangada.name" . }}
{{- $secrets := dict }}

{{- range $ending, $isNeeded := dict "cluster" (eq .Values.tls.mode "none") "root" (and .Values.auth.enabled (not .Values.auth.existingSecret)) }}
{{- if $isNeeded }}
{{- $found := (lookup "v1" "Secret" $.Release.Namespace (print $name "-" $ending)).data }}
{{- $_ := set $secrets $ending ($found | default (dict "password" (randAlphaNum 40 | b64enc))) }}
{{- end }}
{{- end }}

{{- if eq .Values.tls.mode "generated" }}
{{- $days := int .Values.tls.generatedDays }}
{{- range $ending := list "ca" "peer-ca" }}
{{- $data := (lookup "v1" "Secret" $.Release.Namespace (print $name "-" $ending)).data }}
{{- if not $data }}
{{- $made := genCA (print $name "-" $ending) (mul 4 $days | int) }}
{{- $data = dict "tls.crt" (b64enc $made.Cert) "tls.key" (b64enc $made.Key) }}
{{- end }}
{{- $_ := set $secrets $ending $data }}
{{- end }}
{{- range $ending, $wanted := include "jangada.certificates" . | fromYaml }}
{{- $authority := get $secrets $wanted.authority }}
{{- $hosts := join "," $wanted.hosts | b64enc }}
{{- $data := (lookup "v1" "Secret" $.Release.Namespace (print $name "-" $ending)).data | default dict }}
{{- if or (ne (get $data "ca.crt") (get $authority "tls.crt")) (ne (get $data "hosts") $hosts) }}
{{- $signer := buildCustomCert (get $authority "tls.crt") (get $authority "tls.key") }}
{{- $made := genSignedCert $wanted.commonName nil $wanted.hosts $days $signer }}
{{- $data = dict "tls.crt" (b64enc $made.Cert) "tls.key" (b64enc $made.Key) "ca.crt" (get $authority "tls.crt") "hosts" $hosts }}
{{- end }}
{{- $_ := set $secrets $ending $data }}
{{- end }}
{{- end }}

{{- range $ending, $data := $secrets }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "jangada.metadata" (list $ (print "-" $ending)) | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
type: {{ hasKey $data "tls.key" | ternary "kubernetes.io/tls" "Opaque" }}
data: {{ toJson $data }}
{{- end }}
