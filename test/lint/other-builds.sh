#!/usr/bin/env bash
# Lints the Go files that the linter's main run does not compile, such as those for other systems or
# with other build tags. Each build costs a compilation of its dependencies, so the linter runs only
# on the packages that have such files, and reports only on those files. unlinted.txt has exemptions.
#
#   other-builds.sh LINTER_PACKAGE MAIN_TAGS
set -euo pipefail
cd "$(dirname "$0")/../.."
export LC_ALL=C
linter=$1
config_tags=$(sed -n 's/^ *build-tags: \[\(.*\)\]$/\1/p' .golangci.yml | tr -d ' ')
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# compiled prints the files of the packages in its further arguments that a build with the environment
# $1 and the tags $2 compiles.
compiled() {
	local template='{{$dir := .Dir}}' field
	for field in GoFiles CgoFiles TestGoFiles XTestGoFiles; do
		template+="{{range .$field}}{{\$dir}}/{{.}}{{\"\\n\"}}{{end}}"
	done
	# shellcheck disable=SC2086 # $1 is a list of assignments
	env $1 "${GO:-go}" list -e -tags "$config_tags,$2" -f "$template" "${@:3}" |
		xargs -r realpath --relative-to=. | sort
}

packages_of() { xargs -r dirname <"$1" | sort -u | sed 's|^|./|'; }

# lint checks those remaining files that a build with the environment $1 and the tags $2 compiles.
lint() {
	[ -s "$work/remaining" ] || return 0
	local packages file
	mapfile -t packages < <(packages_of "$work/remaining")
	compiled "$1" "$2" "${packages[@]}" | comm -12 - "$work/remaining" >"$work/files"
	[ -s "$work/files" ] || return 0
	while read -r file; do
		git diff --no-index /dev/null "$file" || true # It exits with 1 if there is a difference.
	done <"$work/files" >"$work/patch"
	mapfile -t packages < <(packages_of "$work/files")
	"${GO:-go}" run -exec "env $1" "$linter" run --build-tags "$2" --new-from-patch "$work/patch" "${packages[@]}"
	comm -23 "$work/remaining" "$work/files" >"$work/next"
	mv "$work/next" "$work/remaining"
}

{
	compiled "" "$2" work
	grep -v '^#' test/lint/unlinted.txt
} | sort >"$work/covered"
git ls-files --cached --others --exclude-standard '*.go' | sort | comm -23 - "$work/covered" >"$work/remaining"

tags=chaos,disorder,kubernetes,race,tools
lint "" "$2" # for programs under testdata, which patterns leave out
lint "" "$tags"
lint "GOOS=darwin GOARCH=arm64 CGO_ENABLED=0" "$tags"
if [ -s "$work/remaining" ]; then
	echo "lint: no build compiles these files; add one that does to $0:" >&2
	cat "$work/remaining" >&2
	exit 1
fi
