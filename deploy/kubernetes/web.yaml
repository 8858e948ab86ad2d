# A web server whose sidecar announces it, and a proxy that routes to all that are announced:
#
#   kubectl apply -f deploy/kubernetes/kvstore.yaml -f deploy/kubernetes/web.yaml
#   kubectl run curl --rm -it --image=curlimages/curl -- curl http://web/
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
spec:
  replicas: 2
  selector:
    matchLabels: {app: web}
  template:
    metadata:
      labels: {app: web}
    spec:
      enableServiceLinks: false
      terminationGracePeriodSeconds: 15
      containers:
        - name: server
          image: kvstore:latest # replace with your image
          imagePullPolicy: IfNotPresent
          args: # listen on all addresses, in the pod's family
            - sh
            - -c
            - 'case $POD_IP in *:*) all=:: ;; *) all=0.0.0.0 ;; esac; exec python -m http.server --bind=$all 8000'
          env:
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
          lifecycle:
            preStop: # keep serving until the proxies are updated
              exec: {command: [sleep, "1"]}
        - name: announcer
          image: kvstore:latest
          imagePullPolicy: IfNotPresent
          args:
            - kvctl
            - announce
            - web
            - --address=:8000 # at the pod's IPv4 or IPv6 address
            - --check=/
            # The proxy routes by host name, so add each name or IP address that clients use.
            - --route=web
            - --route=web.$(NAMESPACE)
            - --route=web.$(NAMESPACE).svc
            - --route=web.$(NAMESPACE).svc.cluster.local
            - --route=localhost # for `kubectl port-forward`
            - --route=127.0.0.1
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: KVCTL_ENDPOINTS, value: "kvstore:2379"}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web-proxy
spec:
  replicas: 2
  selector:
    matchLabels: {app: web-proxy}
  template:
    metadata:
      labels: {app: web-proxy}
    spec:
      enableServiceLinks: false
      containers:
        - name: proxy
          image: kvstore:latest
          imagePullPolicy: IfNotPresent
          args: [kvctl, route, builtin, --listen, ":8080"]
          env:
            - {name: KVCTL_ENDPOINTS, value: "kvstore:2379"}
          startupProbe: # a new proxy replaces an old one only once it serves the site
            httpGet:
              path: / # the path of --check
              port: 8080
              httpHeaders: [{name: Host, value: web}]
            periodSeconds: 2
            failureThreshold: 300
          readinessProbe:
            tcpSocket: {port: 8080}
            periodSeconds: 2
---
apiVersion: v1
kind: Service
metadata:
  name: web
spec:
  selector: {app: web-proxy}
  ports:
    - {port: 80, targetPort: 8080}
