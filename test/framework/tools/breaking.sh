#!/usr/bin/env bash
# Reports incompatible changes to the protobuf definitions, the public Go packages and the fixtures.
# Run it through baseline.sh.
set -euo pipefail

# Neither tool is in go.mod, which would add its modules to the graph of the SDK's users.
buf=$(test/framework/tools/conda-bin.sh --always buf buf=1.66.0)
apidiff=("${GO:-go}" run golang.org/x/exp/cmd/apidiff@v0.0.0-20261211212107-2c960c75c82f)
status=0

"$buf" breaking api --against "$BASELINE/api" || status=1

# test/lint/public_test.go checks that these are all public packages.
packages=(client client/clientprom client/kvdtest client/local)
for package in "${packages[@]}"; do
	[ -d "$BASELINE/$package" ] || continue # it is newer than the baseline
	env -C "$BASELINE" "${apidiff[@]}" -w exported "./$package"
	changes=$("${apidiff[@]}" -incompatible "$BASELINE/exported" "./$package")
	if [ -n "$changes" ]; then
		printf 'incompatible changes in %s:\n%s\n' "$package" "$changes"
		status=1
	fi
done

env -C test/framework/fixtures sha256sum --check --quiet "$BASELINE/test/framework/fixtures/SHA256SUMS" || status=1
exit $status
