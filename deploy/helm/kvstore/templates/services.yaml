{{- $name := include "kvstore.name" . }}
# The Service for clients, which routes to any ready member.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- include "kvstore.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "kvstore.labels" . | nindent 4 }}
    app.kubernetes.io/component: member
  ports:
    - {name: client, port: 2379, targetPort: client}
---
# Gives each member a DNS name, which its peers need before it is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-members
  labels:
    {{- include "kvstore.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "kvstore.labels" . | nindent 4 }}
    app.kubernetes.io/component: member
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
    - {name: metrics, port: 2381, targetPort: metrics}
