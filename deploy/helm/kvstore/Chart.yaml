apiVersion: v2
name: kvstore
description: A replicated key-value store that speaks etcd's v3 protocol
type: application
version: 0.8.0
appVersion: 0.8.0
kubeVersion: ">=1.25.0-0"
