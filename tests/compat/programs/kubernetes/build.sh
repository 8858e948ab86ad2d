#!/usr/bin/env bash
# build.sh FOLDER: makes FOLDER/kube-apiserver, and FOLDER/store.test and cache.test, Kubernetes' own tests of how it
# stores and watches, from Debian 12's source package. Debian has no package of the program itself. Needs Go (Debian:
# golang-go), 3 GB of space and some ten minutes on two cores; /etc/apt stays as it is.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
mkdir -p "${1:?usage: build.sh FOLDER}"
cd "$1"
place=$PWD
export GOPATH=$place/go GO111MODULE=off CGO_ENABLED=0
source=$GOPATH/src/k8s.io/kubernetes

if [ ! -e "$place/unpacked" ]; then
	rm -rf "$source"
	mkdir -p apt/sources apt/lists/partial "${source%/*}"
	sed 's/^Types:.*/Types: deb deb-src/' /etc/apt/sources.list.d/debian.sources > apt/sources/debian.sources
	apt=(apt-get -q -o Dir::Etc::sourcelist=/dev/null -o "Dir::Etc::sourceparts=$place/apt/sources"
		-o "Dir::State::lists=$place/apt/lists")
	"${apt[@]}" update
	"${apt[@]}" source --download-only kubernetes
	dpkg-source -x kubernetes_*.dsc "$source"
	# The reflect2 that it comes with crashes with Go 1.18 and later.
	"${apt[@]}" download golang-github-modern-go-reflect2-dev
	dpkg -x golang-github-modern-go-reflect2-dev_*.deb reflect2
	rm -r "$source/vendor/github.com/modern-go/reflect2"
	cp -r reflect2/usr/share/gocode/src/github.com/modern-go/reflect2 "$source/vendor/github.com/modern-go/"
	touch "$place/unpacked"
fi
cd "$source"

# The descriptions of all kinds are generated, and not part of the source.
openapi=pkg/generated/openapi
if [ ! -s $openapi/zz_generated.openapi.go ]; then
	go build -o "$place/openapi-gen" ./vendor/k8s.io/kube-openapi/cmd/openapi-gen
	kinds=$(grep -rl --include='*.go' '+k8s:openapi-gen=' pkg staging/src/k8s.io | xargs -n1 dirname | sort -u |
		grep -v -e code-generator -e sample-apiserver | sed 's,^staging/src/,vendor/,; s,^,k8s.io/kubernetes/,' | paste -sd,)
	"$place/openapi-gen" -i "$kinds" -p "k8s.io/kubernetes/$openapi" -O zz_generated.openapi \
		-h vendor/k8s.io/code-generator/hack/boilerplate.go.txt -r "$place/violations"
fi
version=$(dpkg-parsechangelog -S Version | sed 's/.*really//; s/-.*//')
flags="-s -w"
for package in client-go/pkg component-base; do
	names=k8s.io/kubernetes/vendor/k8s.io/$package/version
	flags+=" -X $names.gitVersion=v$version -X $names.gitMajor=1 -X $names.gitMinor=20"
done
go build -tags providerless -ldflags "$flags" -o "$place/kube-apiserver" ./cmd/kube-apiserver

rm -rf vendor/go.etcd.io/etcd/integration/*
cp "$here/cluster.go" vendor/go.etcd.io/etcd/integration/
cp "$here/server.go" vendor/k8s.io/apiserver/pkg/storage/etcd3/testing/test_server.go
storage=./vendor/k8s.io/apiserver/pkg/storage
go test -c -vet=off -o "$place/store.test" $storage/etcd3
go test -c -vet=off -o "$place/cache.test" $storage/tests
