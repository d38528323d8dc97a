#!/usr/bin/env bash
# Creates python/.venv, which has uv. Given a dependency group of python/pyproject.toml, it installs
# that and a freshly built wheel. "oldest" creates python/.venv/oldest instead, with the oldest Python
# and libraries that the package allows. "test" also creates python/.venv/jax.
# "endings" creates python/.venv/endings-VERSION for the oldest and the newest Python.
set -euo pipefail
tools=$(cd "$(dirname "$0")" && pwd)
cd "$tools/../../../python"

if [ ! -x .venv/bin/uv ]; then
	"${PYTHON:-python3}" -m venv .venv
	.venv/bin/pip install --quiet uv
fi

environment=.venv
wheel=(--reinstall-package kvd-cache .)
install() { .venv/bin/uv pip install --python "$environment/bin/python" "$@"; }

case ${1-} in
"") ;;
report) install --group report ;;
bench | s3clients)
	install --group "$1" "${wheel[@]}"
	# MosaicML Streaming requires older versions of packages that the others use, but works without them.
	install --no-deps mosaicml-streaming
	;;
test)
	install --group test "${wheel[@]}"
	environment=.venv/jax
	.venv/bin/uv venv --quiet --allow-existing --python .venv/bin/python "$environment"
	install --group jax
	;;
oldest)
	environment=.venv/oldest
	python=$("$tools/conda-bin.sh" --always python python=3.10)
	.venv/bin/uv venv --clear --python "$python" "$environment"
	install --resolution lowest-direct --requirements pyproject.toml \
		--extra={torch,fsspec,lightning,transformers,parquet}
	install "${wheel[@]}" pytest pytest-timeout trustme 'datasets==4.1.*'
	;;
endings)
	rm -rf .venv/endings-*
	for version in 3.10 3.15; do
		environment=.venv/endings-$version
		python=$("$tools/conda-bin.sh" --always python "python=$version")
		.venv/bin/uv venv --python "$python" "$environment"
		install "${wheel[@]}" fsspec pytest pytest-timeout pytest-xdist
	done
	;;
*) install --group "$1" "${wheel[@]}" ;;
esac
