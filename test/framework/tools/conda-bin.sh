#!/usr/bin/env bash
# Prints the path of PROGRAM. If it is not on PATH, installs the conda-forge PACKAGEs, which may
# include version constraints, under ${XDG_CACHE_HOME:-~/.cache}/kvd first. With --always, it ignores
# PATH, where a program may have the right name but another version.
set -euo pipefail

always=false
if [ "${1-}" = --always ]; then
	always=true
	shift
fi
if [ $# -lt 2 ]; then
	echo "usage: $0 [--always] PROGRAM PACKAGE..." >&2
	exit 2
fi
program=$1 package=${*:2}
if ! $always && command -v "$program"; then
	exit
fi

prefix=${XDG_CACHE_HOME:-$HOME/.cache}/kvd/conda/${package//[^A-Za-z0-9.-]/_}
# The marker distinguishes a complete installation from an interrupted one.
if [ ! -e "$prefix/.installed" ]; then
	if ! installer=$(command -v micromamba || command -v mamba || command -v conda); then
		remedy="install micromamba or conda to get $package from conda-forge"
		$always || remedy="add it to PATH, or $remedy"
		echo "failed to find $program: $remedy" >&2
		exit 1
	fi
	echo "installing $package from conda-forge in $prefix" >&2
	rm -rf "$prefix"
	"$installer" create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "${@:2}" >&2
	touch "$prefix/.installed"
fi
if [ ! -x "$prefix/bin/$program" ]; then
	echo "failed to find $program in the conda-forge package $package" >&2
	exit 1
fi
echo "$prefix/bin/$program"
