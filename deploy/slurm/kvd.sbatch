#!/bin/bash
# Runs a command on every node of a job, with a private kvd cluster that caches a dataset:
#
#   sbatch --nodes 4 kvd.sbatch s3://my-bucket/imagenet python train.py
#
# The command finds the cluster through its environment and the dataset in the namespace "dataset".
# With MOUNT=1, it also finds the dataset as files in $DATASET_DIR, which needs FUSE on the nodes.
# With CHECKPOINTS=s3://my-bucket/runs, what it writes to the namespace "checkpoints" goes to that
# origin, and the job ends only once it is there.
# kvd and kvctl must be on PATH, and all nodes must share the working directory.
#
#SBATCH --job-name=kvd
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
set -euo pipefail

if [ $# -lt 2 ]; then
	echo "usage: sbatch kvd.sbatch ORIGIN_URL COMMAND..." >&2
	exit 2
fi
origin=$1
shift
stores=(--store "dataset=$origin")
if [ -n "${CHECKPOINTS:-}" ]; then
	stores+=(--store "checkpoints=$CHECKPOINTS")
fi

# Set a memory budget, or kvd would size itself to the memory limit of the whole job.
memory=${CACHE_MEMORY:-16GiB}
# Use a local disk: it holds the part of the dataset that does not fit in memory.
scratch=${CACHE_DIR:-/tmp}/kvd-$SLURM_JOB_ID

mapfile -t hosts < <(scontrol show hostnames "$SLURM_JOB_NODELIST")
seeds=("${hosts[@]:0:3}")
endpoints=$(IFS=, && echo "${seeds[*]/%/:7400}")

# Other users can reach the nodes, so each job gets its own CA and token.
certs=$(mktemp -d "$PWD/.kvd-$SLURM_JOB_ID.XXXXXX")
trap 'rm -rf "$certs"' EXIT
kvctl cert node --dir "$certs" "${hosts[@]}" >/dev/null

# --overlap shares the CPUs with the command. --propagate=NONE keeps the login node's memlock limit
# from replacing that of the compute nodes.
on_each_node=(srun --overlap --gres=none --propagate=NONE --ntasks="${#hosts[@]}" --ntasks-per-node=1)
"${on_each_node[@]}" mkdir -m 700 "$scratch"
"${on_each_node[@]}" --output='kvd-%j-%N.log' sh -c 'exec kvd start --advertise "$SLURMD_NODENAME" "$@"' sh \
	--listen :7400 --join "$endpoints" --bootstrap-expect "${#seeds[@]}" --credentials "$certs/node" \
	--data-dir "$scratch/data" --shm-dir "$scratch/shm" --memory "$memory" "${stores[@]}" &
cluster=$!

mounts=
writable=
cleanup() {
	flushed=1
	if [ -n "$mounts" ]; then
		"${on_each_node[@]}" fusermount3 -u -z "$DATASET_DIR" || kill "$mounts" || true
		wait "$mounts" || true
	fi
	# This also runs if the command has failed, when its last checkpoint matters most.
	if [ -n "$writable" ] && ! kvctl -n checkpoints flush --wait "${FLUSH_WAIT:-30m}"; then
		flushed=
	fi
	kill "$cluster" 2>/dev/null || true
	wait "$cluster" || true
	if [ -z "$flushed" ]; then
		echo "some checkpoints did not reach their origin; the nodes' data is kept in $scratch on ${hosts[*]}, and their certificates in $certs" >&2
		exit 1
	fi
	rm -rf "$certs"
	"${on_each_node[@]}" rm -rf "$scratch"
}
trap cleanup EXIT

export KVD_ENDPOINTS=$endpoints KVD_CA=$certs/ca.crt KVD_TOKEN_FILE=$certs/root.token
until kvctl namespace ls >/dev/null 2>&1; do
	if ! kill -0 "$cluster" 2>/dev/null || ((SECONDS > 300)); then
		echo "kvd failed to start; see kvd-$SLURM_JOB_ID-*.log" >&2
		exit 1
	fi
	sleep 1
done
kvctl namespace create dataset --origin dataset
if [ -n "${CHECKPOINTS:-}" ]; then
	kvctl namespace create checkpoints --origin checkpoints --writable
	writable=1
fi

if [ "${MOUNT:-0}" = 1 ]; then
	export DATASET_DIR=$scratch/dataset
	"${on_each_node[@]}" mkdir "$DATASET_DIR"
	# Nothing refreshes this cluster, so all nodes get the same snapshot.
	"${on_each_node[@]}" --kill-on-bad-exit --output='kvd-%j-%N-mount.log' kvd mount dataset "$DATASET_DIR" --snapshot &
	mounts=$!
	until "${on_each_node[@]}" mountpoint -q "$DATASET_DIR" 2>/dev/null; do
		if ! kill -0 "$mounts" 2>/dev/null; then
			echo "kvd failed to mount; see kvd-$SLURM_JOB_ID-*-mount.log" >&2
			exit 1
		fi
		sleep 1
	done
fi

# At the time limit Slurm stops the nodes too. To flush first, submit with --signal=B:USR1@600, which
# ends the command ten minutes earlier.
srun --overlap --propagate=NONE "$@" &
job=$!
trap 'kill "$job"; wait "$job"' USR1
wait "$job"
