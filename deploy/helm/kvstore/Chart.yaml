apiVersion: v2
name: kvstore
description: kvstore routes traffic to your containers as soon as they are ready, on one host or on hundreds.
type: application
version: 0.10.0
appVersion: 0.10.0
kubeVersion: ">=1.25.0-0"
