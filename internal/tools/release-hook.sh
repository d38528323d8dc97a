#!/bin/sh
# Usage: release-hook.sh BINARY DIR
# Checks a release binary and writes its shell completions to DIR.
set -eu
binary=$1 dir=$2 name=$(basename "$1")

if [ "$name" = kvd ] && ! "$binary" version | grep -q '^verbs built in'; then
	echo "a release must include RDMA support; install gcc, libibverbs-dev and librdmacm-dev" >&2
	exit 1
fi
mkdir -p "$dir/bash" "$dir/zsh" "$dir/fish"
"$binary" completion bash >"$dir/bash/$name"
"$binary" completion zsh >"$dir/zsh/_$name"
"$binary" completion fish >"$dir/fish/$name.fish"
