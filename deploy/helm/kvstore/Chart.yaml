apiVersion: v2
name: kvstore
description: kvstore is an etcd-compatible store that routes traffic to containers as soon as they are ready.
type: application
version: 0.10.0
appVersion: 0.10.0
kubeVersion: ">=1.25.0-0"
