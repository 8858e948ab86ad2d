{{- $name := include "kvstore.name" . }}
{{- $scheme := include "kvstore.scheme" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "kvstore.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-members
  replicas: {{ .Values.replicas }}
  # A member is ready only with a quorum, so the first pods must start in parallel. Updates are still rolling.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "kvstore.labels" . | nindent 6 }}
      app.kubernetes.io/component: member
  template:
    metadata:
      labels:
        {{- include "kvstore.labels" . | nindent 8 }}
        app.kubernetes.io/component: member
    spec:
      # Otherwise Kubernetes sets variables such as KVSTORE_PORT, which look like kvstore settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 30
      securityContext:
        {{- include "kvstore.podSecurity" . | nindent 8 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "kvstore.labels" . | nindent 14 }}
              app.kubernetes.io/component: member
      containers:
        - name: kvstore
          image: {{ include "kvstore.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          securityContext:
            {{- include "kvstore.containerSecurity" . | nindent 12 }}
          env:
            - name: KVSTORE_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: KVSTORE_LISTEN_CLIENT_URLS
              value: {{ $scheme }}://0.0.0.0:2379
            - name: KVSTORE_ADVERTISE_CLIENT_URLS
              value: {{ $scheme }}://$(KVSTORE_NAME).{{ $name }}-members.$(NAMESPACE).svc:2379
            - name: KVSTORE_LISTEN_PEER_URLS
              value: {{ $scheme }}://0.0.0.0:2380
            - name: KVSTORE_INITIAL_ADVERTISE_PEER_URLS
              value: {{ $scheme }}://$(KVSTORE_NAME).{{ $name }}-members.$(NAMESPACE).svc:2380
            - name: KVSTORE_INITIAL_CLUSTER
              value: {{ range $n := until (int .Values.replicas) }}{{ if $n }},{{ end }}{{ $name }}-{{ $n }}={{ $scheme }}://{{ $name }}-{{ $n }}.{{ $name }}-members.$(NAMESPACE).svc:2380{{ end }}
            - name: KVSTORE_LISTEN_METRICS_URLS
              value: http://0.0.0.0:2381
            {{- if .Values.tls.secretName }}
            - {name: KVSTORE_CERT_FILE, value: /tls/tls.crt}
            - {name: KVSTORE_KEY_FILE, value: /tls/tls.key}
            - {name: KVSTORE_TRUSTED_CA_FILE, value: /tls/ca.crt}
            - {name: KVSTORE_CLIENT_CERT_AUTH, value: "true"}
            - {name: KVSTORE_PEER_CERT_FILE, value: /tls/tls.crt}
            - {name: KVSTORE_PEER_KEY_FILE, value: /tls/tls.key}
            - {name: KVSTORE_PEER_TRUSTED_CA_FILE, value: /tls/ca.crt}
            - {name: KVSTORE_PEER_CLIENT_CERT_AUTH, value: "true"}
            # For `kubectl exec … kvctl`.
            - {name: KVCTL_ENDPOINTS, value: "https://localhost:2379"}
            - {name: KVCTL_CACERT, value: /tls/ca.crt}
            - {name: KVCTL_CERT, value: /tls/tls.crt}
            - {name: KVCTL_KEY, value: /tls/tls.key}
            {{- end }}
            {{- range $variable, $value := .Values.settings }}
            - name: {{ $variable }}
              value: {{ $value | quote }}
            {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # Allow ten minutes for loading the data.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 3
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- if .Values.tls.secretName }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
      {{- if .Values.tls.secretName }}
      volumes:
        - name: tls
          secret: {secretName: {{ .Values.tls.secretName }}, defaultMode: 0440}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        {{- include "kvstore.claim" .Values.storage | nindent 8 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels:
    {{- include "kvstore.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "kvstore.labels" . | nindent 6 }}
      app.kubernetes.io/component: member
