{{- if eq .Values.tls.mode "certManager" }}
{{- $name := include "jangada.name" . }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "jangada.metadata" (list . "-self-signed") | nindent 2 }}
spec:
  selfSigned: {}
{{- /* Whoever has a peer's certificate may replace members, so peers never share an issuer. */}}
{{- range $ending := empty .Values.tls.issuerRef | ternary (list "ca" "peer-ca") (list "peer-ca") }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "jangada.metadata" (list $ (print "-" $ending)) | nindent 2 }}
spec:
  isCA: true
  commonName: {{ $name }}-{{ $ending }}
  secretName: {{ $name }}-{{ $ending }}
  duration: 175200h
  # With the same key, a renewed authority still vouches for all that it has signed.
  privateKey: {algorithm: ECDSA, rotationPolicy: Never}
  issuerRef: {name: {{ $name }}-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "jangada.metadata" (list $ (print "-" $ending)) | nindent 2 }}
spec:
  ca: {secretName: {{ $name }}-{{ $ending }}}
{{- end }}
{{- range $ending, $wanted := include "jangada.certificates" . | fromYaml }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "jangada.metadata" (list $ (print "-" $ending)) | nindent 2 }}
spec:
  commonName: {{ $wanted.commonName }}
  {{- with $wanted.hosts }}
  dnsNames: {{ toJson . }}
  {{- end }}
  usages:
    - digital signature
    {{- if ne $ending "client" }}
    - server auth
    {{- end }}
    {{- if ne $ending "server" }}
    - client auth
    {{- end }}
  secretName: {{ $name }}-{{ $ending }}
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  {{- if and (eq $wanted.authority "ca") $.Values.tls.issuerRef }}
  issuerRef: {{ toJson $.Values.tls.issuerRef }}
  {{- else }}
  issuerRef: {name: {{ $name }}-{{ $wanted.authority }}}
  {{- end }}
{{- end }}
{{- end }}
