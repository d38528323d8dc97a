#!/usr/bin/env bash
# Reports incompatible changes to the protobuf definitions, the public Go packages and the fixtures.
# Run it through baseline.sh.
set -euo pipefail

# Neither tool is in go.mod, which would add its modules to the graph of the SDK's users.
buf=$(test/framework/tools/conda-bin.sh --always buf buf=1.66.0)
apidiff=("${GO:-go}" run golang.org/x/exp/cmd/apidiff@v0.0.0-20261211212107-2c960c75c82f)
status=0

"$buf" breaking api --against "$BASELINE/api" || status=1

# A lint test makes each package's comment say whether it is public.
packages=$(env -C "$BASELINE" grep -rl --include='*.go' 'This package is public' api client | xargs dirname)
for package in $packages; do
	env -C "$BASELINE" "${apidiff[@]}" -w exported "./$package"
	changes=$("${apidiff[@]}" -incompatible "$BASELINE/exported" "./$package")
	if [ -n "$changes" ]; then
		printf 'incompatible changes in %s:\n%s\n' "$package" "$changes"
		status=1
	fi
done

env -C test/framework/fixtures sha256sum --check --quiet "$BASELINE/test/framework/fixtures/SHA256SUMS" || status=1
exit $status
