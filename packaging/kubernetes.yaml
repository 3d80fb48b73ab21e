# A cluster of three members. Clients connect to jangada:2379. See docs/getting-started/install.md.
apiVersion: v1
kind: Service
metadata:
  name: jangada
spec:
  selector: {app.kubernetes.io/name: jangada}
  ports:
    - {name: client, port: 2379}
---
apiVersion: v1
kind: Service
metadata:
  name: jangada-peers
spec:
  clusterIP: None
  # Members become ready only after they have found each other.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: jangada}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: jangada
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: jangada}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: jangada
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: jangada}
  ingress:
    # Clients in this namespace.
    - ports: [{port: 2379}]
      from: [{podSelector: {}}]
    - ports: [{port: 2380}]
      from: [{podSelector: {matchLabels: {app.kubernetes.io/name: jangada}}}]
    - ports: [{port: 2381}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: jangada
spec:
  serviceName: jangada-peers
  replicas: 3
  # The first member cannot become ready alone.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: jangada}
  template:
    metadata:
      labels: {app.kubernetes.io/name: jangada}
    spec:
      automountServiceAccountToken: false
      # A service named etcd would set ETCD_* variables.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {app.kubernetes.io/name: jangada}
      containers:
        - name: jangada
          image: "@IMAGE@"
          command: [/usr/local/bin/etcd]
          env:
            # For TLS, set this to https and uncomment the variables below.
            - {name: SCHEME, value: http}
            #- {name: ETCD_CERT_FILE, value: /etc/jangada/jangada-server.pem}
            #- {name: ETCD_KEY_FILE, value: /etc/jangada/jangada-server-key.pem}
            #- {name: ETCD_TRUSTED_CA_FILE, value: /etc/jangada/ca.pem}
            #- {name: ETCD_PEER_CERT_FILE, value: /etc/jangada/jangada-peer.pem}
            #- {name: ETCD_PEER_KEY_FILE, value: /etc/jangada/jangada-peer-key.pem}
            #- {name: ETCD_PEER_TRUSTED_CA_FILE, value: /etc/jangada/peer-ca.pem}
            #- {name: ETCD_CLIENT_CERT_AUTH, value: "true"}
            #- {name: ETCD_PEER_CLIENT_CERT_AUTH, value: "true"}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: DOMAIN
              value: jangada-peers.$(NAMESPACE).svc
            - name: ETCD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: ETCD_DATA_DIR
              value: /var/lib/etcd/data
            - name: ETCD_LISTEN_CLIENT_URLS
              value: $(SCHEME)://0.0.0.0:2379
            - name: ETCD_LISTEN_PEER_URLS
              value: $(SCHEME)://0.0.0.0:2380
            - name: ETCD_LISTEN_METRICS_URLS
              value: http://0.0.0.0:2381
            - name: ETCD_ADVERTISE_CLIENT_URLS
              value: $(SCHEME)://$(ETCD_NAME).$(DOMAIN):2379
            - name: ETCD_INITIAL_ADVERTISE_PEER_URLS
              value: $(SCHEME)://$(ETCD_NAME).$(DOMAIN):2380
            - name: ETCD_INITIAL_CLUSTER
              value: "jangada-0=$(SCHEME)://jangada-0.$(DOMAIN):2380,\
                jangada-1=$(SCHEME)://jangada-1.$(DOMAIN):2380,\
                jangada-2=$(SCHEME)://jangada-2.$(DOMAIN):2380"
            - name: ETCD_INITIAL_CLUSTER_STATE
              value: new
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # Recovery reads the whole store: allow ten minutes.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            - {name: tls, mountPath: /etc/jangada, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: jangada-tls, optional: true}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
