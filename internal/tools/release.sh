#!/usr/bin/env bash
# Builds every file of a release in artifacts/release. `make release` sets the variables.
set -euo pipefail
cd "$(dirname "$0")/../.."
: "${GO:?}" "${UV:?}" "${PYTHON:?}" "${RELEASE_VERSION:?}" "${COMMIT?}"
out=artifacts/release
work=artifacts/release-work # must match .goreleaser.yaml

# RDMA support needs cgo, and therefore a C compiler for each architecture.
declare -A compiler=([amd64]=x86_64-linux-gnu-gcc [arm64]=aarch64-linux-gnu-gcc)
export CGO_ENABLED=1
for cc in "${compiler[@]}"; do
	if ! "$cc" -E - <<<'#include <stdlib.h>' >/dev/null; then
		echo "release: $cc cannot compile C; run: apt-get install gcc gcc-aarch64-linux-gnu libc6-dev-arm64-cross" >&2
		exit 1
	fi
done
for tool in goreleaser:goreleaser=2 helm:kubernetes-helm syft:syft; do
	path=$(test/framework/tools/conda-bin.sh "${tool%:*}" "${tool#*:}")
	PATH=$PATH:$(dirname "$path")
done

rm -rf "$out" "$work"
mkdir -p "$out" "$work"/completions/{bash,zsh,fish}
for program in kvd kvctl kvd-s3; do
	"bin/$program" completion bash >"$work/completions/bash/$program"
	"bin/$program" completion zsh >"$work/completions/zsh/_$program"
	"bin/$program" completion fish >"$work/completions/fish/$program.fish"
done
cp bin/NOTICES "$work"

SYFT_CHECK_FOR_APP_UPDATE=false goreleaser release --snapshot
cp "$work"/dist/*.{tar.gz,deb,sbom.json} "$out"
for arch in "${!compiler[@]}"; do
	GOARCH=$arch CC=${compiler[$arch]} "$UV" build --wheel --python "$PYTHON" --out-dir "$out" python
done
rm -f "$out/.gitignore" # uv creates it
helm package deploy/helm/kvd --version "$RELEASE_VERSION" --app-version "$RELEASE_VERSION" --destination "$out"
cd "$out"
sha256sum -- * >SHA256SUMS
