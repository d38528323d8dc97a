#!/bin/bash
# Runs a command on every host of a job, with a private kvd cluster that caches a dataset:
#
#   sbatch --nodes 4 kvd.sbatch s3://my-bucket/imagenet python train.py
#
# The command finds the cluster through its environment and the dataset in the namespace "dataset".
# It should read the revision in $DATASET_REVISION, which is the same on all hosts and after a requeue.
# kvd and kvctl must be on PATH, and all hosts must share the working directory. The environment
# may set:
#
#   CHECKPOINTS   a URL beside the dataset, which receives what is written to the namespace "checkpoints"
#   FLUSH_WAIT    how long the job waits for those uploads after the command has ended (30m)
#   MOUNT         1 to mount the namespaces on $DATASET_DIR and $CHECKPOINT_DIR, which needs FUSE
#   SKIP_INVALID  1 to mount a dataset without the names that kvd cannot serve, such as a//b
#   REVISION      a tag, ID or file for $DATASET_REVISION (a listing from the start of the job)
#   CACHE_MEMORY  kvd's memory on each host (16GiB)
#   CACHE_DIR     a directory on each of a host's own drives, separated by commas (/tmp)
#   HOST_SUFFIX   what turns a host's name into its name on a faster network, such as -ib
#   RDMA          1 to read over RDMA, which is not encrypted, instead of over TCP with TLS
#   SERVERS       how many hosts run servers, 3 or 5; the others run cache nodes (5 from 32 hosts on)
#   STATE         a URL at which the dataset's tags outlive the job, for one job at a time
#   RESUME_JOB    the ID of a job that ended before its uploads, to take over its cluster
#
#SBATCH --job-name=kvd
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
#SBATCH --open-mode=append
set -euo pipefail

if [ $# -lt 2 ]; then
	echo "usage: sbatch kvd.sbatch DATASET_URL COMMAND..." >&2
	exit 2
fi
dataset=$1
stores=(--store "$dataset")
shift
if [ -n "${CHECKPOINTS:-}" ]; then
	stores+=(--store "$CHECKPOINTS")
fi

mapfile -t hosts < <(scontrol show hostnames "$SLURM_JOB_NODELIST")
restarts=${SLURM_RESTART_COUNT:-0}
owner=${RESUME_JOB:-$SLURM_JOB_ID}
suffix=${HOST_SUFFIX:-}
# Each host keeps its node's data in these directories, and its mount points in the first.
IFS=, read -ra drives <<<"${CACHE_DIR:-/tmp}"
drives=("${drives[@]/%//kvd-$owner}")
scratch=${drives[0]}
# Other users can reach the nodes, so each cluster has its own CA and token, which are kept here.
# So are the namespaces and tags, from which the cluster of a requeued job starts.
state=$PWD/.kvd-$owner
# This file exists while a cluster may have checkpoints that their origin lacks. It lists the
# cluster's name, its number of servers, and then its hosts, servers first. A cluster that it does not
# name is never started again, so old data cannot be uploaded over the checkpoints of a later run.
record=$state/cluster

say() { echo "kvd.sbatch: $*" >&2; }
die() { say "$@" && exit 1; }
commas() { (IFS=, && echo "$*"); }

# bare prints a URL without its parameters, which only --store takes, and without a trailing slash.
bare() {
	local url=${1%%\?*}
	echo "${url%/}"
}

# Each of the two URLs gets a namespace, and those cannot nest.
contains() { [[ $(bare "$2")/ == "$(bare "$1")"/* ]]; }
if [ -n "${CHECKPOINTS:-}" ] && { contains "$dataset" "$CHECKPOINTS" || contains "$CHECKPOINTS" "$dataset"; }; then
	die "the dataset and CHECKPOINTS overlap; use two directories side by side, such as proj/data and proj/runs"
fi

# These functions, up to $remote, run on each host.

# serve runs kvd until it reads a line, which it leaves in $order. Slurm ends a job by sending SIGTERM
# to all steps at once, but kvd must outlast the command. By then no further step can start, so the
# order has to come through standard input.
serve() {
	trap '' TERM USR1 USR2
	(trap - INT && exec kvd "$@" --ignore-sigterm </dev/null) &
	local pid=$! part status
	order=
	while kill -0 "$pid" 2>/dev/null; do
		# A status above 128 means that the read timed out. It may still have taken some or all of the line.
		read -r -t 1 part
		status=$?
		order+=$part
		if ((status <= 128)) || [[ $order == keep || $order == delete ]]; then
			kill -INT "$pid"
			break
		fi
	done
	wait "$pid"
}

run_node() {
	local role=cache
	if [[ ,$KVD_ENDPOINTS, == *,$SLURMD_NODENAME$suffix:7400,* ]]; then
		role=server
	fi
	serve start --advertise "$SLURMD_NODENAME$suffix" --role "$role" "$@"
	local status=$?
	if [ -n "$order" ]; then
		remove_mount_points
	fi
	if [ "$order" = delete ]; then
		for drive in "${drives[@]}"; do
			rm -rf "$drive"/data-* "$drive/shm"
			rmdir "$drive"
		done
	fi
	return "$status"
}

# near runs a client that knows its host's node, so that it can start even if no server answers.
near() {
	export KVD_ENDPOINTS=$SLURMD_NODENAME$suffix:7400,$KVD_ENDPOINTS
	"$@"
}

prepare_host() {
	for drive in "${drives[@]}"; do
		mkdir -p -m 700 "$drive" || return
		if [ ! -O "$drive" ] || [ -L "$drive" ]; then
			echo "$drive on $SLURMD_NODENAME belongs to another user; set CACHE_DIR" >&2
			return 1
		fi
	done
	remove_mount_points
}

# A recursive removal could reach the checkpoints through a mount, so this uses rmdir.
remove_mount_points() {
	for name in dataset checkpoints; do
		fusermount3 -u -z "$scratch/$name"
		rmdir "$scratch/$name" || true
	done 2>/dev/null
}

remote="$(declare -p scratch drives suffix && declare -f serve run_node near prepare_host remove_mount_points)"$'\n"$@"'

# on_members [SRUN_OPTION...] -- COMMAND... runs a program, or one of the functions above, on the hosts
# of the cluster. --overlap shares the CPUs with the job's command. --propagate=NONE keeps the login
# host's memlock limit from replacing that of the compute hosts.
on_members() {
	local options=()
	while [ "$1" != -- ]; do
		options+=("$1")
		shift
	done
	shift
	srun --overlap --gres=none --propagate=NONE --kill-on-bad-exit=0 --wait=0 \
		--nodelist="$(commas "${members[@]}")" --nodes="${#members[@]}" --ntasks="${#members[@]}" \
		--ntasks-per-node=1 "${options[@]}" bash -c "$remote" bash "$@"
}

# The process and the standard input of each step that runs in the background, by name.
declare -A pids=() inputs=()

# start_step NAME ARGUMENT... runs on_members in the background.
start_step() {
	local name=$1 input
	shift
	mkfifo "$state/input.$$"
	exec {input}<>"$state/input.$$"
	rm "$state/input.$$"
	(
		trap '' TERM USR1 USR2
		on_members --job-name="kvd-$name" --output="kvd-%j-%N-$name.log" --open-mode=append "$@"
	) <&"$input" &
	pids[$name]=$!
	inputs[$name]=$input
}

# stop_step NAME ORDER ends a step, if it was started.
stop_step() {
	if [ -n "${pids[$1]:-}" ]; then
		echo "$2" >&"${inputs[$1]}"
		despite_signals wait "${pids[$1]}" || true
		unset "pids[$1]"
	fi
}

# await_step NAME SECONDS COMMAND... waits until the command succeeds. With 0 seconds, it has no limit.
await_step() {
	local name=$1 limit=$2 began=$SECONDS
	shift 2
	until "$@" >/dev/null 2>&1; do
		exit_if_signaled
		if ! kill -0 "${pids[$name]}" 2>/dev/null || ((limit > 0 && SECONDS - began > limit)); then
			die "kvd failed to start; see kvd-$SLURM_JOB_ID-*-$name.log"
		fi
		sleep 1
	done
}

signals=0

# forward passes a signal that was sent only to this script, as by sbatch --signal=B:USR1, to the job's
# steps. Those of kvd ignore it. If the job is ending, the steps have already got their SIGTERM.
forward() {
	signals=$((signals + 1))
	last_signal=$1
	if [ "$(squeue --noheader --jobs="$SLURM_JOB_ID" --format=%T)" = RUNNING ]; then
		scancel --signal="$1" "$SLURM_JOB_ID" || true
	fi
}

exit_if_signaled() {
	if ((signals > 0)); then
		exit $((128 + $(kill -l "$last_signal")))
	fi
}

# despite_signals runs a command again if a signal has interrupted it.
despite_signals() {
	local before status
	while true; do
		before=$signals
		status=0
		"$@" || status=$?
		if ((status == 0 || signals == before)); then
			return "$status"
		fi
	done
}

# start_nodes [KVD_OPTION...] starts a node on each member.
start_nodes() {
	KVD_ENDPOINTS=$(commas "${servers[@]/%/$suffix:7400}")
	export KVD_ENDPOINTS KVD_CA=$state/$cluster/ca.crt KVD_TOKEN_FILE=$state/$cluster/root.token
	local options=()
	if [ "$rdma" = 1 ]; then
		options+=(--transports "shm,verbs,tcp")
	fi
	if ((${#drives[@]} > 1)); then
		options+=(--write-dir "$(commas "${drives[@]/%//data-$cluster/writes}")")
		options+=(--disk-cache-dir "$(commas "${drives[@]/%//data-$cluster/cache}")")
	fi
	# Without a memory budget, kvd would size itself to the memory limit of the whole job.
	start_step node -- run_node --listen :7400 --join "$KVD_ENDPOINTS" --credentials "$state/$cluster/node" \
		--data-dir "$scratch/data-$cluster" --shm-dir "$scratch/shm" --memory "${CACHE_MEMORY:-16GiB}" \
		"${options[@]}" "${stores[@]}" "$@"
	await_step node 300 kvctl namespace ls
	# A node that joins later takes over chunks that are already cached, but the job can do without it.
	local deadline=$((SECONDS + 30))
	until (($(kvctl -o json cluster members 2>/dev/null | grep -c '"live": true') >= ${#members[@]} || SECONDS > deadline)); do
		exit_if_signaled
		sleep 0.5
	done
}

# start_cluster NAME [KVD_OPTION...] creates a cluster on the members. It need not listen for an earlier
# one, which would have other certificates.
start_cluster() {
	cluster=$1
	shift
	kvctl cert node --dir "$state/$cluster" "${members[@]/%/$suffix}" >/dev/null
	servers=("${members[@]:0:server_count}")
	start_nodes --bootstrap-expect "${#servers[@]}" --bootstrap-delay 1ms --replication "$server_count" "$@"
}

# ensure_namespace NAME URL [KVCTL_OPTION...] creates a namespace, unless the cluster has inherited it.
ensure_namespace() {
	if ! kvctl -o json namespace ls | grep "\"name\": \"$1\"" >/dev/null; then
		kvctl --timeout 2m namespace create "$1" --origin "$(bare "$2")" "${@:3}"
	fi
}

# await_origin waits until the origin of the checkpoints can be listed.
await_origin() {
	kvctl --timeout 10m -n checkpoints ls --limit 1 >/dev/null
}

# choose_revision gives all hosts, and all runs of a requeued job, one revision of the dataset.
choose_revision() {
	local file=$state/dataset.rev
	if [ -z "${REVISION:-}" ] && [ ! -e "$file" ]; then
		kvctl -n dataset revisions --save "$file"
	fi
	export DATASET_REVISION=${REVISION:-$file}
}

# flush waits for the uploads. Once they are done, the cluster is no longer needed.
flush() {
	say "waiting for the checkpoints to reach their origin"
	despite_signals kvctl -n checkpoints flush --wait "${FLUSH_WAIT:-30m}" && rm "$record"
}

create_cluster() {
	[ -d "$state" ] || mkdir -m 700 "$state" "$state/store"
	members=("${hosts[@]}")
	on_members -- prepare_host
	if [ -e "$record" ]; then
		# A successor keeps the earlier cluster from ever uploading again, so first make sure that the
		# job can go on from the origin.
		members=("${hosts[0]}")
		start_cluster "probe.$SLURM_JOB_ID.$restarts"
		ensure_namespace checkpoints "$CHECKPOINTS"
		await_origin
		stop_step node keep
		rm "$record"
		members=("${hosts[@]}")
	fi
	start_cluster "$SLURM_JOB_ID.$restarts" "${state_options[@]}"
	ensure_namespace dataset "$dataset"
	if [ -n "${CHECKPOINTS:-}" ]; then
		ensure_namespace checkpoints "$CHECKPOINTS" --writable
		# The earlier cluster has uploaded everything, or take_over has warned that it may not have.
		kvctl --timeout 2m -n checkpoints resolve --acknowledge >/dev/null
		printf '%s\n' "$cluster" "${#servers[@]}" "${members[@]}" >"$record.new"
		mv "$record.new" "$record"
	fi
	on_members -- find "${drives[@]}" -mindepth 1 -maxdepth 1 -name 'data-*' ! -name "data-$cluster" -exec rm -rf {} +
}

# take_over deals with the cluster that an earlier run has left. It leaves it running if all of its
# hosts, and no others, are in this job.
take_over() {
	local lines kept
	mapfile -t lines <"$record"
	cluster=${lines[0]}
	local data=$scratch/data-$cluster
	local earlier=("${lines[@]:2}")
	servers=("${earlier[@]:0:lines[1]}")
	members=("${hosts[@]}")
	# shellcheck disable=SC2016 # expanded on each host
	kept=$(on_members -- sh -c '[ ! -d "$0" ] || echo "$SLURMD_NODENAME"' "$data" | sort)
	mapfile -t members < <(printf %s "$kept")
	local missing=$((${#earlier[@]} - ${#members[@]}))

	# The cluster is sure of a quorum and of a copy of each file only if it lacks at most one host.
	if ((missing > 1 || (missing == 1 && ${#members[@]} < 2))); then
		local problem="the earlier run's data is in $data on ${earlier[*]}, but this job has ${#members[@]} of them"
		if [ -n "${RESUME_JOB:-}" ] && ((restarts == 0)); then
			die "$problem; submit it with --nodelist=$(commas "${earlier[@]}")"
		fi
		say "$problem; resuming from $CHECKPOINTS, which may lack the last checkpoints"
		return
	fi
	on_members -- prepare_host
	start_nodes "${state_options[@]}"
	if ((missing == 0 && ${#members[@]} == ${#hosts[@]})); then
		say "resuming with the earlier run's data"
		return
	fi
	say "the hosts have changed; uploading the earlier run's data from ${members[*]}"
	flush || exit 1
	stop_step node keep
}

# mount_namespace NAME [KVD_OPTION...] mounts a namespace on all hosts. That waits while the bucket is down.
mount_namespace() {
	on_members -- mkdir "$scratch/$1"
	start_step "$1" --kill-on-bad-exit=1 -- near serve mount "$1" "$scratch/$1" "${@:2}"
	await_step "$1" 0 on_members -- mountpoint -q "$scratch/$1"
}

# may_run_again succeeds if Slurm has requeued or preempted the job, or does not say.
may_run_again() {
	local job
	job=$(scontrol show job "$SLURM_JOB_ID")
	[[ $job != *" Restarts=$restarts "* || $job == *PreemptTime=[0-9]* ]]
}

# finish also runs if the command has failed or the job is ending, when its last checkpoint matters
# most. Slurm kills everything after KillWait, so each step must leave what the next run needs.
finish() {
	local status=$?
	stop_step checkpoints keep
	if [ -n "${serving:-}" ] && [ -e "$record" ]; then
		flush || true
	fi
	stop_step dataset keep
	if [ ! -e "$record" ]; then
		stop_step node delete
		may_run_again || rm -rf "$state"
		exit "$status"
	fi
	local lines
	mapfile -t lines <"$record"
	say "some checkpoints may not have reached their origin, so the data is kept in ${drives[*]}; to upload them," \
		"submit this script again with RESUME_JOB=$owner and --nodelist=$(commas "${lines[@]:2}")"
	stop_step node keep
	exit $((status == 0 ? 1 : status))
}

if ((restarts == 0)) && [ -z "${RESUME_JOB:-}" ]; then
	rm -rf "$state" # job IDs repeat eventually
elif ((restarts == 0)) && [ ! -e "$record" ]; then
	die "job $owner has left no data to resume: $record does not exist"
fi
if [ -e "$record" ] && [ -z "${CHECKPOINTS:-}" ]; then
	die "set CHECKPOINTS as it was for job $owner"
fi
server_count=${SERVERS:-$((${#hosts[@]} < 32 ? 3 : 5))}
if [[ $server_count != [35] ]]; then
	die "SERVERS must be 3 or 5"
fi
rdma=${RDMA:-0}
if [[ $rdma != [01] ]]; then
	die "RDMA must be 0 or 1"
fi
if [ -n "${STATE:-}" ] && [ -n "${CHECKPOINTS:-}" ]; then
	die "a job with CHECKPOINTS cannot use STATE; to share a listing, set REVISION to a revision file"
fi
state_url=${STATE:-file://$state/store}
stores+=(--store "$state_url")
state_options=(--state "$(bare "$state_url")/kvd")
# The script waits for the uploads itself, once the command has ended on all hosts.
export KVD_WAIT_FOR_UPLOADS=${KVD_WAIT_FOR_UPLOADS:-0}
trap finish EXIT
trap 'forward TERM' TERM
trap 'forward USR1' USR1
trap 'forward USR2' USR2

if [ -e "$record" ]; then
	take_over
fi
if [ -z "${pids[node]:-}" ]; then
	create_cluster
fi
serving=1
choose_revision

if [ "${MOUNT:-0}" = 1 ]; then
	mount_namespace dataset --revision "$DATASET_REVISION" --skip-invalid="${SKIP_INVALID:-0}"
	export DATASET_DIR=$scratch/dataset
	if [ -n "${CHECKPOINTS:-}" ]; then
		mount_namespace checkpoints
		export CHECKPOINT_DIR=$scratch/checkpoints
	fi
fi

exit_if_signaled
srun --overlap --propagate=NONE bash -c "$remote" bash near exec "$@" &
despite_signals wait $!
