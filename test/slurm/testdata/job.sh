#!/bin/bash
# A training job in miniature. Each rank reports the checkpoint that it resumes from, and saves one
# three seconds after a signal. It finds its orders, and leaves its reports, in the working directory.
set -euo pipefail
run=${SLURM_RESTART_COUNT:-0}
rank=$SLURM_PROCID

save() {
	sleep 3
	kvctl -n checkpoints put "rank-$rank" "run $run"
	exit "$1"
}
trap 'save 0' TERM
trap 'save 7' USR1

kvctl -n checkpoints get "rank-$rank" >"resumed.$run.$rank" || true
touch "started.$run.$rank"
until [ -e "finish.$run" ]; do
	sleep 0.2 || true
done
