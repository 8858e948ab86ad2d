#!/usr/bin/env bash
# build_newest.sh FOLDER: makes FOLDER/apiextensions-apiserver, from the newest release of Kubernetes' libraries that
# Debian has, in unstable, and its compiler. Needs 5 GB of space and some ten minutes on two cores; /etc/apt and the
# installed packages stay as they are.
set -euo pipefail
mkdir -p "${1:?usage: build_newest.sh FOLDER}"
cd "$1"
place=$PWD

if [ ! -e unpacked ]; then
	mkdir -p apt/sources apt/lists/partial apt/archives/partial
	touch apt/status # nothing is installed there
	awk '!NF { exit } { sub(/^Suites:.*/, "Suites: sid"); print }' /etc/apt/sources.list.d/debian.sources \
		> apt/sources/debian.sources
	cat > apt/conf <<-END
		Dir::Etc::sourcelist "/dev/null";
		Dir::Etc::sourceparts "$place/apt/sources";
		Dir::State::lists "$place/apt/lists";
		Dir::State::status "$place/apt/status";
		Dir::Cache::archives "$place/apt/archives";
		Debug::NoLocking "true";
	END
	export APT_CONFIG=$place/apt/conf
	apt-get -q update
	go=$(apt-cache depends golang-go | sed -n 's/.*Depends: \(golang-[0-9.]*-go\)/\1/p')
	apt-get -q -y --no-install-recommends --download-only install golang-k8s-apiextensions-apiserver-dev "$go"
	for package in apt/archives/golang-*.deb; do dpkg -x "$package" root; done
	touch unpacked
fi

GOROOT=$(echo "$place"/root/usr/lib/go-*)
export GOROOT GOPATH=$place/root/usr/share/gocode GOCACHE=$place/cache
export GO111MODULE=off CGO_ENABLED=0 GOTOOLCHAIN=local
"$GOROOT/bin/go" build -ldflags "-s -w" -o "$place/apiextensions-apiserver" k8s.io/apiextensions-apiserver
