#cloud-config
# Use this file for every web server. Each one announces its nginx while nginx responds.
package_update: true
packages: [curl, nginx-light]
write_files:
  - path: /etc/kvstore/kvctl.env
    content: |
      KVCTL_ENDPOINTS=kv1:2379,kv2:2379,kv3:2379
  - path: /etc/kvstore/announce/nginx.env
    content: |
      SERVICE=web
      ADDRESS=:80
      OPTIONS=--check /
runcmd:
  - curl -fsS --retry 9 -o /root/kvstore.deb http://packages.example/kvstore.deb
  - apt-get install -y /root/kvstore.deb
  - systemctl enable --now kvstore-announce@nginx
