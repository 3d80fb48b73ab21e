apiVersion: v1
kind: Service
metadata:
  {{- include "jangada.metadata" (list . "") | nindent 2 }}
spec:
  selector:
    {{- include "jangada.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379}
    {{- if .Values.consul.enabled }}
    - {name: consul, port: 8500}
    - {name: dns, port: 8600, protocol: UDP}
    - {name: dns-tcp, port: 8600}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "jangada.metadata" (list . "-peers") | nindent 2 }}
spec:
  clusterIP: None
  # Members become ready only after they have found each other.
  publishNotReadyAddresses: true
  selector:
    {{- include "jangada.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "jangada.metadata" (list . "") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "jangada.selector" . | nindent 6 }}
  ingress:
    - ports: [{port: 2379}]
      from: {{ toJson .Values.networkPolicy.clients }}
    {{- if .Values.consul.enabled }}
    - ports: [{port: 8500}, {port: 8600}, {port: 8600, protocol: UDP}]
      from: {{ toJson .Values.networkPolicy.clients }}
    {{- end }}
    # The release's own pods: members, the order of the first start, and the migration.
    - ports: [{port: 2379}, {port: 2380}]
      from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: jangada
              app.kubernetes.io/instance: {{ .Release.Name }}
    - ports: [{port: 2381}]
{{- end }}
