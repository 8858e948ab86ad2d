#cloud-config
# Starts any host after the first. Replace TOKEN with the output of `kvctl host token`,
# and http://packages.example/kvstore.deb with the URL of the package that `make deb` builds.
# The machine image must have python3.15 in /usr/local/bin or /usr/bin, which Debian's own images do not. Otherwise,
# start runcmd with the commands under "Debian package" in the installation guide.
package_update: true
packages: [curl]
write_files:
  - path: /etc/kvstore/up.env
    permissions: "0600"
    content: |
      KVCTL_JOIN=TOKEN
runcmd:
  - curl -fsS --retry 9 -o /root/kvstore.deb http://packages.example/kvstore.deb
  - apt-get install -y /root/kvstore.deb
  - systemctl enable --now kvstore-up
