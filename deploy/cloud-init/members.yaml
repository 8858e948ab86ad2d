#cloud-config
# Use this file for all three hosts kv1, kv2 and kv3, whose names must resolve on every host.
# Replace http://packages.example/kvstore.deb with the URL of the package that `make deb` builds.
package_update: true
packages: [curl]
runcmd:
  - curl -fsS --retry 9 -o /root/kvstore.deb http://packages.example/kvstore.deb
  - apt-get install -y /root/kvstore.deb
  - |
    cat >/etc/kvstore/member.env <<END
    KVSTORE_NAME=$(hostname)
    KVSTORE_LISTEN_CLIENT_URLS=http://0.0.0.0:2379
    KVSTORE_ADVERTISE_CLIENT_URLS=http://$(hostname):2379
    KVSTORE_LISTEN_PEER_URLS=http://0.0.0.0:2380
    KVSTORE_INITIAL_ADVERTISE_PEER_URLS=http://$(hostname):2380
    KVSTORE_INITIAL_CLUSTER=kv1=http://kv1:2380,kv2=http://kv2:2380,kv3=http://kv3:2380
    KVSTORE_AUTO_COMPACTION_RETENTION=1h
    END
  - systemctl enable --now kvstore kvstore-backup.timer
