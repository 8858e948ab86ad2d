"""The HAProxy configuration that `kvctl route haproxy --help` prints.

It is deploy/haproxy-sites.cfg, which is not installed, without the comments and with a smaller pool.
"""

CONFIGURATION = """\
  global
    stats socket /run/haproxy/admin.sock mode 660 level admin
  defaults common
    mode http
    timeout connect 1s
    timeout client 60s
    timeout server 60s
    timeout tunnel 1h
  frontend sites from common
    bind 127.0.0.1:8080
    http-request del-header Forwarded
    http-request del-header X-Real-IP
    http-request del-header X-Forwarded- -m beg
    http-request set-header X-Forwarded-For %[src]
    http-request set-header X-Forwarded-Host %[req.fhdr(host)]
    http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]
    acl ready str(@ready),map_str(/dev/null) -m found
    http-request allow unless ready
    http-request set-var(txn.host) req.fhdr(host),field(1,:),lower,rtrim(.)
    http-request return status 404 unless { var(txn.host) -m reg ^[^./@][^/@]*$ }
    http-request set-var(txn.path) path
    http-request set-var(txn.service) var(txn.host),concat(,txn.path,/),map_beg(/dev/null)
    acl routed var(txn.service) -m found
    http-request set-var(txn.service) var(txn.host),regsub(^[^.]+,*),concat(,txn.path,/),map_beg(/dev/null) unless routed
    http-request return status 404 unless routed
    use_backend kv-wait unless routed
    use_backend %[var(txn.service),concat(@backend),map_str(/dev/null)]
  backend kv-wait from common
    retries 5
    option redispatch 1
    server kv:none 127.0.0.1:9 backup
    server kv:retry abns@/run/haproxy/admin.sock.retry send-proxy-v2 disabled
  frontend kv-resume from common
    bind abns@/run/haproxy/admin.sock.retry accept-proxy
    acl ready str(@ready),map_str(/dev/null) -m found
    http-request allow unless ready
    http-request set-var(txn.host) req.fhdr(host),field(1,:),lower,rtrim(.)
    http-request return status 404 unless { var(txn.host) -m reg ^[^./@][^/@]*$ }
    http-request set-var(txn.path) path
    http-request set-var(txn.service) var(txn.host),concat(,txn.path,/),map_beg(/dev/null)
    acl routed var(txn.service) -m found
    http-request set-var(txn.service) var(txn.host),regsub(^[^.]+,*),concat(,txn.path,/),map_beg(/dev/null) unless routed
    http-request return status 404 unless routed
    use_backend kv-wait unless routed
    use_backend %[var(txn.service),concat(@backend),map_str(/dev/null)]
  defaults pool from common
    balance roundrobin
    retries 3
    option redispatch 1
    retry-on conn-failure empty-response
    http-request disable-l7-retry unless METH_GET or METH_HEAD
    http-request set-var(txn.backend) be_name
    http-request return status 503 unless { var(txn.service),concat(@backend),map_str(/dev/null),strcmp(txn.backend) eq 0 }
  backend kv-1
  backend kv-2
"""  # noqa: E501
