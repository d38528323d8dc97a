#!/usr/bin/env bash
# Prints the path of PROGRAM. If it is not on PATH, installs the conda-forge PACKAGEs, which may
# include version constraints, under ${XDG_CACHE_HOME:-~/.cache}/kvd first.
set -euo pipefail

if [ $# -lt 2 ]; then
	echo "usage: $0 PROGRAM PACKAGE..." >&2
	exit 2
fi
program=$1 package=${*:2}
command -v "$program" && exit

prefix=${XDG_CACHE_HOME:-$HOME/.cache}/kvd/conda/${package//[^A-Za-z0-9.-]/_}
# The marker distinguishes a complete installation from an interrupted one.
if [ ! -e "$prefix/.installed" ]; then
	if ! installer=$(command -v micromamba || command -v mamba || command -v conda); then
		echo "failed to find $program: add it to PATH, or install micromamba or conda to get $package from conda-forge" >&2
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
