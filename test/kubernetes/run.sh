#!/usr/bin/env bash
# Runs a command beside a new three-node Kubernetes, whose nodes have the images of this checkout.
# Nothing but the tools and image layers in the cache outlives it.
#
# "run.sh bash" keeps the cluster until that shell exits, to try things by hand or to run
# "go test -tags kubernetes" and inspect what a failure has left.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
root=$here/../..
cache=${XDG_CACHE_HOME:-$HOME/.cache}/kvd
PATH=$PATH:/usr/sbin

if [ "$(id -u)" -ne 0 ] || ! hash apt-get; then
	echo "the Kubernetes tests need root on Debian" >&2
	exit 1
fi

# Installing containerd would add a service to the host, so the packages are only unpacked.
packages=(buildah conntrack containerd containernetworking-plugins debootstrap iproute2 iptables openssl runc)
unpacked=$cache/debian/$(echo "${packages[*]}" | cksum | cut -d' ' -f1)
if [ ! -e "$unpacked/.installed" ]; then
	rm -rf "$unpacked"
	mkdir -p "$unpacked"/{apt/partial,lists/partial,usr/{bin,lib,sbin}}
	ln -s usr/bin usr/lib usr/sbin "$unpacked"
	apt=(apt-get -qq -o Debug::NoLocking=1 -o APT::Sandbox::User=root
		-o "Dir::Cache=$unpacked/apt" -o Dir::Cache::archives=. -o "Dir::State::lists=$unpacked/lists")
	"${apt[@]}" update
	"${apt[@]}" install --download-only --reinstall --no-install-recommends "${packages[@]}"
	for deb in "$unpacked"/apt/*.deb; do
		dpkg-deb --fsys-tarfile "$deb" | tar -x --keep-directory-symlink -C "$unpacked"
	done
	for name in {iptables,ip6tables}{,-save,-restore}; do
		ln -s xtables-legacy-multi "$unpacked/usr/sbin/$name"
	done
	rm -r "$unpacked/apt" "$unpacked/lists"
	touch "$unpacked/.installed"
fi
if [ "${KVD_TEST_UNPACKED:-}" != "$unpacked" ]; then
	KVD_TEST_UNPACKED=$unpacked exec unshare --mount bash -ec '
		mount -t overlay overlay -o "lowerdir=$KVD_TEST_UNPACKED/usr:/usr" /usr
		exec "$@"' bash "$0" "$@"
fi

for tool in coredns:coredns etcd:etcd helm:kubernetes-helm minio:minio-server \
	'kubelet:kubernetes-server=1.34 kubernetes-client=1.34'; do
	# shellcheck disable=SC2086 # a list of packages
	path=$("$root/test/framework/tools/conda-bin.sh" "${tool%:*}" ${tool#*:})
	PATH=$(dirname "$path"):$PATH
done

# The cluster gets a cgroup of its own, two levels deep so that it inherits no controller.
cgroup=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET)$(sed -n 's/^0:://p' /proc/self/cgroup)
cgroup=$(mktemp -d "$cgroup/kvd-test.XXXX")
KVD_TEST_CLUSTER=$(mktemp -d)
export KVD_TEST_CLUSTER

# These are the settings that a kubelet changes if it can.
host_settings() { (cd /proc/sys && grep . vm/{overcommit_memory,panic_on_oom} kernel/{panic,panic_on_oops,keys/root_*}); }
settings=$(host_settings)

clean_up() {
	local status=$?
	echo 1 >"$cgroup/cgroup.kill"
	while grep -q 'populated 1' "$cgroup/cgroup.events"; do sleep 0.1; done
	find "$cgroup" -type d -delete
	rm -rf "$KVD_TEST_CLUSTER"
	diff <(echo "$settings") <(host_settings)
	exit "$status"
}
trap clean_up EXIT

# Buildah always writes to /var/lib.
unshare --mount sh -ec 'mount -t tmpfs tmpfs /var/lib && exec "$0"' "$here/images.sh"
mkdir "$cgroup/cluster"
(
	echo "$BASHPID" >"$cgroup/cluster/cgroup.procs"
	exec unshare --net --mount --pid --uts --ipc --cgroup --kill-child --mount-proc "$here/cluster.sh" "$@"
) <&0 &
wait $!
