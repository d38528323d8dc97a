#!/usr/bin/env bash
# Installs the named programs of other projects under ${XDG_CACHE_HOME:-~/.cache}/kvd, unless they are
# there, and prints a PATH that includes them. Those in Go are not tools in go.mod, which would add
# their modules to the graph of the SDK's users.
set -euo pipefail

cache=${XDG_CACHE_HOME:-$HOME/.cache}/kvd

# Each of these functions installs $program from the packages in its arguments, and extends PATH.

from_conda() {
	local path
	path=$("$(dirname "$0")/conda-bin.sh" "$program" "$@")
	PATH=$PATH:${path%/*}
}

from_go() {
	local bin=$cache/go/${1##*/}
	[ -x "$bin/$program" ] || GOBIN=$bin "${GO:-go}" install "$1"
	PATH=$PATH:$bin
}

from_npm() {
	local prefix=$cache/npm/$1
	program=npm from_conda nodejs
	if [ ! -x "$prefix/node_modules/.bin/$program" ]; then
		mkdir -p "$prefix"
		npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$prefix" "$1"
	fi
	PATH=$PATH:$prefix/node_modules/.bin
}

from_cargo() {
	program=cargo from_conda rust
	cargo install --quiet --root "$cache/cargo" "$1"
	PATH=$cache/cargo/bin:$PATH
}

for program; do
	case $program in
	actionlint | rclone | s5cmd) from_conda "$program" ;;
	aws) from_conda awscli ;;
	azurite-blob) from_npm azurite@3.37.0 ;;
	csi-sanity) from_go github.com/kubernetes-csi/csi-test/v5/cmd/csi-sanity@v5.6.0 ;;
	duckdb) from_conda duckdb-cli duckdb-extension-httpfs ;;
	fake-gcs-server) from_go github.com/fsouza/fake-gcs-server@v1.56.1 ;;
	fsx) from_cargo fsx@0.3.2 ;;
	minio) from_conda minio-server ;;
	pjdfstest) from_cargo pjdfstest@0.2.2 ;;
	weed) from_conda seaweedfs ;;
	*)
		echo "failed to install $program: add its package to $0"
		exit 2
		;;
	esac
done >&2
echo "$PATH"
