# Runs `kvctl up` in Docker. Copy this file to /etc/kvstore, edit the command, and run `docker compose up -d` there.
# Repeat that command after each edit, and after you have built a new image. See docs/how-to/production.md.
name: kvstore
services:
  kvstore:
    image: kvstore
    pull_policy: never
    container_name: kvstore
    # Use your own email address. By passing it, you accept the terms of service of Let's Encrypt.
    command: kvctl up --acme-email admin@shop.example
    restart: unless-stopped
    # This must exceed the proxy's --stop-delay by 10 s.
    stop_grace_period: 1m
    network_mode: host
    user: "0"
    environment:
      - KVCTL_JOIN
      - DOCKER_HOST=unix:///root/run/docker.sock
      - RUNTIME_DIRECTORY=/run/kvstore-up
    volumes:
      - /var/lib/kvstore-up:/data
      # A mount of the socket itself would be stale after a restart of the engine. The proxy cannot enter /root.
      - /run:/root/run:ro
      # The read-only identity for Prometheus.
      - /run/kvstore-up:/run/kvstore-up
