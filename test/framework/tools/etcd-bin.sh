#!/usr/bin/env bash
# Prints the path of a current etcd server, building it under ${XDG_CACHE_HOME:-~/.cache}/kvd first.
# Debian and conda-forge package only etcd 3.4, which would be an unfair baseline.
set -euo pipefail

module=go.etcd.io/etcd/server/v3 version=v3.7.5
dir=${XDG_CACHE_HOME:-$HOME/.cache}/kvd/etcd-$version
if [ ! -x "$dir/etcd" ]; then
	echo "building etcd $version in $dir" >&2
	mkdir -p "$dir"
	cd "$dir"
	# `go install` rejects the module because of its replace directives.
	echo "module etcd" >go.mod
	go get "$module@$version"
	go build -buildvcs=false -o etcd "$module"
fi
echo "$dir/etcd"
