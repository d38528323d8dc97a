#!/usr/bin/env bash
# Prints the licenses of all code that the Go PACKAGEs link, and fails if a module has none.
#
# Usage: notices.sh PACKAGE...
set -euo pipefail
go=${GO:-go}

# notice NAME DIR prints the license files of a module.
notice() {
	local files
	mapfile -t files < <(find "$2" -maxdepth 1 -type f \
		\( -iname 'licen[cs]e*' -o -iname 'copying*' -o -iname 'notice*' -o -iname 'patents*' \) | sort)
	if [ "${#files[@]}" -eq 0 ]; then
		echo "notices: $1 has no license file in $2" >&2
		return 1
	fi
	printf '\n\n======== %s ========\n\n' "$1"
	cat "${files[@]}"
}

cat <<'END'
kvd includes the following Go modules, unmodified. The source code of each, including those under the
Mozilla Public License, is available through `go mod download MODULE@VERSION`. kvd also includes
the Go standard library, whose license is that of golang.org/x/sys.
END
$go list -deps -f '{{with .Module}}{{if not .Main}}{{.Path}}@{{.Version}} {{.Dir}}{{end}}{{end}}' "$@" | sort -u |
	while read -r module dir; do
		[ -z "$module" ] || notice "$module" "$dir"
	done
