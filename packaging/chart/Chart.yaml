apiVersion: v2
name: jangada
description: A Raft consensus system, as a cluster with etcd's API that heals and backs itself up
type: application
# packaging/release writes the release's version in place of both.
version: 0.1.0-rc.1
appVersion: 0.1.0-rc.1
kubeVersion: ">=1.27.0-0"
keywords: [etcd, raft, key-value, coordination]
