apiVersion: v2
name: jangada
description: A replicated key-value store with etcd's API, which heals and backs itself up
type: application
# packaging/release writes the release's version in place of both.
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.27.0-0"
keywords: [etcd, raft, key-value, coordination]
