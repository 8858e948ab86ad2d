#cloud-config
# Use this file for every proxy. Port 80 routes to all announced web servers.
package_update: true
packages: [curl]
write_files:
  - path: /etc/kvstore/kvctl.env
    content: |
      KVCTL_ENDPOINTS=kv1:2379,kv2:2379,kv3:2379
  - path: /etc/kvstore/route/web.env
    content: |
      ROUTE=builtin --service web --listen :80
runcmd:
  - curl -fsS --retry 9 -o /root/kvstore.deb http://packages.example/kvstore.deb
  - apt-get install -y /root/kvstore.deb
  - systemctl enable --now kvstore-route@web
