# A tag such as v1.2.3 makes a release of what `make release` builds, with compiled wheels for arm64, too.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  ci:
    uses: ./.github/workflows/ci.yml
  verify:
    uses: ./.github/workflows/verify.yml
  arm64:
    runs-on: ubuntu-24.04-arm
    container: python:3.15-bookworm
    steps:
      - uses: actions/checkout@v6
      - run: tools/install-packages build
      - run: git config --global --add safe.directory "$PWD"
      - run: make wheels
      - uses: actions/upload-artifact@v6
        with:
          name: arm64
          path: dist/*.whl
  release:
    needs: [ci, verify, arm64]
    runs-on: ubuntu-24.04
    container:
      image: python:3.15-bookworm # Debian 12, so that the Debian package loads with that release's C library
      options: --privileged --init # the tests start Docker engines and boot systemd
      volumes:
        - /tmp # an overlay file system cannot keep its changes on the container's own overlay
        - /usr/bin/docker:/usr/local/bin/docker # the client that fits the runner's engine; Debian's goes to /usr/bin
    permissions:
      contents: write
      packages: write
    steps:
      - run: apt-get update -q && apt-get install -q -y gh # for the upload
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # earlier releases are installed from the history
      - uses: mamba-org/setup-micromamba@v2 # for `make conda-programs`
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: tools/install-packages verify
      - uses: actions/download-artifact@v7
        with:
          name: arm64
          path: build/arm64
      - run: git config --global --add safe.directory "$PWD"
      - run: make release VERSION="${GITHUB_REF_NAME#v}" WHEELS="$(echo build/arm64/*.whl)"
      - name: notes # only this release's section of the changelog
        run: awk -v version="${GITHUB_REF_NAME#v}" '/^## / { inside = ($2 == version); next } inside' CHANGELOG.md >build/notes.md
      - run: gh release create "$GITHUB_REF_NAME" --notes-file build/notes.md dist/kvstore-*/*
        env:
          GH_TOKEN: ${{ github.token }}
      - run: |
          image=$(echo "ghcr.io/$GITHUB_REPOSITORY:${GITHUB_REF_NAME#v}" | tr '[:upper:]' '[:lower:]')
          docker tag "kvstore:${GITHUB_REF_NAME#v}" "$image"
          echo "$GH_TOKEN" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          docker push "$image"
        env:
          GH_TOKEN: ${{ github.token }}
