#!/usr/bin/env bash
# Runs sections of docs/performance.md and publishes each one as soon as it has succeeded. A section
# that fails or is interrupted keeps its earlier results. `make bench` calls this script in the
# repository's root, and README.md in this directory describes the variables.
set -euo pipefail

all_sections=(hosts flows epoch checkpoint dcp model readers loader parquet mount s3 store scan compute put calls)
sections=("${@:-${all_sections[@]}}")
python=python/.venv/bin/python

missing=()

# lack records that the current section lacks $1, which $2 remedies.
lack() { missing+=("$section needs $1: $2"); }

need_program() { command -v "$1" >/dev/null || lack "$1" "apt-get install $2"; }

need_root() { [ "$(id -u)" -eq 0 ] || lack root "run make as root"; }

need_fuse() {
	need_program fusermount3 fuse3
	[ -w /dev/fuse ] || lack /dev/fuse "modprobe fuse, or start the container with --device /dev/fuse"
}

# need_conda checks for programs that test/framework/tools/conda-bin.sh installs on first use.
need_conda() {
	local program cache=${XDG_CACHE_HOME:-$HOME/.cache}/kvd/conda
	command -v micromamba mamba conda >/dev/null && return
	for program; do
		command -v "$program" >/dev/null || compgen -G "$cache/*/bin/$program" >/dev/null ||
			lack "$program" "add it to PATH, or install micromamba or conda"
	done
}

check_section() {
	case $section in
	hosts | flows) need_root; need_program ip iproute2; need_program tc iproute2; need_fuse; need_conda rclone ;;
	epoch | compute | put) need_conda valkey-server ;;
	checkpoint | dcp | model | loader | parquet | scan) ;;
	gpu) command -v nvidia-smi >/dev/null || lack "a GPU" "run it on a host that has one" ;;
	readers) need_fuse ;;
	mount) need_fuse; need_conda rclone s5cmd ;;
	s3) need_conda minio ;;
	calls) need_fuse; need_conda rclone s5cmd minio ;;
	store) need_program memcached memcached; need_conda valkey-server ;;
	*)
		echo "bench: unknown section \"$section\"; choose from: ${all_sections[*]}" >&2
		exit 2
		;;
	esac
}

check_prerequisites() {
	local section="the report"
	[ -x python/.venv/bin/uv ] || "${PYTHON:-python3}" -c 'import ensurepip' 2>/dev/null ||
		lack "Python with venv" "apt-get install python3-venv"
	for section in "${sections[@]}"; do
		check_section
	done
	if [ "${#missing[@]}" -gt 0 ]; then
		printf 'bench: %s\n' "${missing[@]}" >&2
		exit 1
	fi
}

build() {
	local targets=(build bin/bench bench-report-env)
	# The sections that read with Python need PyTorch and the wheel, which take minutes to install.
	[[ ! ${sections[*]} =~ hosts|checkpoint|dcp|gpu|model|readers|loader|parquet|compute|put|calls ]] || targets+=(python-env-bench)
	make --no-print-directory "${targets[@]}"
}

# run_section writes the results of the current section to the file $1.
run_section() {
	local flags variable=${section^^}_ARGS bench=(bin/bench "$section")
	read -ra flags <<<"${!variable:-}"
	case $section in
	hosts) bench+=(--topologies "slow,fast,two") ;;
	flows) bench=(bin/bench hosts --topologies "fast,flows" --scenarios "warm-model,checkpoint,remote-save") ;;
	dcp) bench=("$python" python/tools/bench_dcp.py) ;;
	gpu) bench=("$python" python/tools/bench_dcp.py --device cuda --mib 4096 --width 4096) ;;
	model) bench=("$python" python/tools/bench_model.py) ;;
	readers) bench=("$python" python/tools/bench_readers.py) ;;
	loader) bench=("$python" python/tools/bench.py) ;;
	parquet) bench=("$python" python/tools/bench_parquet.py) ;;
	compute) bench=("$python" python/tools/bench_compute.py) ;;
	put) bench=("$python" python/tools/bench_put.py) ;;
	esac
	case $section in
	# In a mount namespace of its own, which only root can create, a killed run leaves no mounts behind.
	mount | readers | calls) [ "$(id -u)" -ne 0 ] || bench=(unshare --mount "${bench[@]}") ;;
	esac
	timeout --foreground --signal INT "${BENCH_TIMEOUT:-15m}" "${bench[@]}" --json "$1" "${flags[@]}"
}

# source_changes prints a checksum of how the code differs from the commit that the run began with.
source_changes() { git diff "$first_commit" -- ':!docs' ':!README.md' | cksum; }

# publish makes the results in the file $1 the published ones.
publish() {
	if [ "$(source_changes)" != "$built" ]; then
		echo "bench: the code has changed since it was built, so $section would name the wrong commit" >&2
		return 1
	fi
	"$python" python/tools/report.py "$1"
}

check_prerequisites
first_commit=$(git rev-parse HEAD)
built=$(source_changes)
build
mkdir -p artifacts/bench

# A benchmark handles these signals itself, so the shell would otherwise go on to the next section.
trap 'echo "bench: interrupted during $section" >&2; exit 130' INT TERM

failed=()
for section in "${sections[@]}"; do
	printf '\n=== %s\n' "$section"
	results=artifacts/bench/$section.json
	rm -f "$results"
	run_section "$results" && publish "$results" || failed+=("$section")
done
if [ "${#failed[@]}" -gt 0 ]; then
	echo "bench: these sections failed and keep their earlier results; see artifacts/bench," \
		"and repeat them with: make bench SECTIONS='${failed[*]}'" >&2
	exit 1
fi
