# kvctl with Docker's CLI, Compose and SSH, for `kvctl deploy` on a computer without Python 3.15. Build `kvstore` first.
#
#   docker build -t kvstore-deploy - <deploy/image/deploy.Dockerfile
#
# This is not a stage of the main Dockerfile, because Docker's classic builder would run it in every build.
FROM kvstore
USER root
RUN apt-get update \
    && apt-get install --yes --no-install-recommends docker-cli docker-compose openssh-client \
    && rm -rf /var/lib/apt/lists/*
HEALTHCHECK NONE
ENTRYPOINT ["kvctl", "deploy"]
