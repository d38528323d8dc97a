#!/usr/bin/env bash
# Prints the path of a directory with the files of a version in .ci/releases, or of any commit, after
# extracting them under ${XDG_CACHE_HOME:-~/.cache}/kvd unless they are there. The default is the last
# version in that list. All callers share the directory, so they must not change its source files.
#
#   release-tree.sh [VERSION | COMMIT]
set -euo pipefail
cd "$(dirname "$0")/../../.."

name=${1:-$(awk 'END { print $1 }' .ci/releases)}
listed=$(awk -v name="$name" '!/^#/ && $1 == name { print $2 }' .ci/releases)
if ! commit=$(git rev-parse --quiet --verify "${listed:-$name}^{commit}"); then
	echo "failed to find $name; pass a version from .ci/releases or a commit, and if this clone is shallow," \
		"run git fetch --unshallow" >&2
	exit 1
fi

tree=${XDG_CACHE_HOME:-$HOME/.cache}/kvd/releases/$commit
if [ ! -d "$tree" ]; then
	mkdir -p "${tree%/*}"
	partial=$(mktemp -d "$tree.XXXXXX")
	trap 'rm -rf "$partial"' EXIT
	git archive "$commit" | tar -x -C "$partial"
	chmod 755 "$partial"
	# The rename fails if another caller has finished first.
	mv -T "$partial" "$tree" 2>/dev/null || [ -d "$tree" ]
fi
echo "$tree"
