#!/usr/bin/env bash
# Reports incompatible changes to the protobuf definitions and the public Go packages since the
# commit whose files are in $BASELINE. A change in Go passes if it has an upgrade step.
set -euo pipefail

# Neither tool is in go.mod, which would add its modules to the graph of the SDK's users.
buf=$(test/framework/tools/conda-bin.sh --always buf buf=1.66.0)
apidiff=("${GO:-go}" run golang.org/x/exp/cmd/apidiff@v0.0.0-20261211212107-2c960c75c82f)
page=docs/operating/upgrading.md
steps=$(awk '/^## / { inside = /Upgrade steps/ } inside' "$page")
exported=$(mktemp)
trap 'rm -f "$exported"' EXIT
status=0

"$buf" breaking api --against "$BASELINE/api" || status=1

# test/lint/public_test.go checks that these are all public packages.
packages=(client client/clientprom client/kvdtest client/local)
for package in "${packages[@]}"; do
	[ -d "$BASELINE/$package" ] || continue # it is newer than the baseline
	env -C "$BASELINE" "${apidiff[@]}" -w "$exported" "./$package"
	changes=$("${apidiff[@]}" -incompatible "$exported" "./$package")
	# A change looks like "- (*Client).Get: removed".
	while read -r change; do
		name=${change%%:*}
		if [ -n "$change" ] && ! grep -qwF -- "${name##*[ .]}" <<<"$steps"; then
			echo "$package has an incompatible change without an upgrade step in $page: ${change#- }"
			status=1
		fi
	done <<<"$changes"
done
exit $status
