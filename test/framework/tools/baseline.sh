#!/usr/bin/env bash
# Runs a command with the files of the commit in .ci/baseline, which are in the directory $BASELINE.
set -euo pipefail
cd "$(dirname "$0")/../../.."

commit=$(grep -v '^#' .ci/baseline)
if ! git cat-file -e "$commit^{commit}"; then
	echo "failed to find the commit in .ci/baseline; run git fetch --unshallow" >&2
	exit 1
fi
BASELINE=$(mktemp -d)
trap 'rm -rf "$BASELINE"' EXIT
git archive "$commit" | tar -x -C "$BASELINE"
export BASELINE
"$@"
