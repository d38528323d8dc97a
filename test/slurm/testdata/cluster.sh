#!/bin/bash
# Starts a Slurm cluster and runs "$@" on its login host. Run it in the test's directory, as the first
# process of new network, mount, PID and UTS namespaces, so that nothing outlives it.
set -euo pipefail
PATH=$PATH:/usr/sbin
if ! hash munged slurmctld slurmd sbatch ip fusermount3; then
	echo "the Slurm tests need: apt-get install munge slurmctld slurmd slurm-client iproute2 fuse3" >&2
	exit 1
fi

# The hosts share /run. It also gets what the job's user could not reach in a private checkout. A
# host's own drive is mounted inside it, because anywhere else it could hide the checkout.
mount -t tmpfs -o mode=755 tmpfs /run
mkdir /run/{bin,hosts,local,log,munge,slurmctld}
cp ../../bin/{kvd,kvctl} ../../deploy/slurm/kvd.sbatch /run/bin
cp testdata/{slurm.conf,job.sh,trainer.py} /run
chmod -R a+rX /run
export PATH=/run/bin:$PATH SLURM_CONF=/run/slurm.conf
mknod -m 666 /run/fuse c 10 229
mount --bind /run/fuse /dev/fuse

hostname login
ip link set lo up
ip link add slurm up address 02:00:00:00:74:01 type bridge
ip address add 10.74.0.100/24 dev slurm
printf '%s\n' '127.0.0.1 localhost' '10.74.0.100 login' >/run/hosts.txt
for i in 1 2 3 4 5; do
	echo "10.74.0.$i gpu$i gpu$i-ib" >>/run/hosts.txt
done
mount --bind /run/hosts.txt /etc/hosts

head -c 128 /dev/urandom >/run/munge/key
munged --foreground --force --key-file /run/munge/key --seed-file /run/munge/seed &>/run/log/munged &
until [ -S /run/munge/munge.socket.2 ]; do sleep 0.1; done
slurmctld -D &>/run/log/slurmctld &
for i in 1 2 3 4 5; do
	host=gpu$i
	ip netns add "$host"
	ip link add "$host" up master slurm type veth peer eth0 netns "$host"
	ip -n "$host" address add "10.74.0.$i/24" dev eth0
	ip -n "$host" link set eth0 up
	ip -n "$host" link set lo up
	mkdir -m 1777 "/run/hosts/$host"
	# shellcheck disable=SC2016 # expanded on the host
	nsenter --net="/run/netns/$host" unshare --mount --uts sh -ec '
		hostname "$0"
		mount --bind "/run/hosts/$0" /run/local
		mkdir /run/local/slurmd
		exec slurmd -D' "$host" &>"/run/log/$host" &
done

# As the first process, this shell must stay to reap orphans.
"$@" &
wait $!
