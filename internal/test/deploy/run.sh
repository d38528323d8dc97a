#!/usr/bin/env bash
# Builds the images, then runs the test binary "$@" in new network, mount and PID namespaces, so
# that no process, mount or interface outlives it. Tools and image layers are cached.
set -euo pipefail
root=$(cd "$(dirname "$0")/../../.." && pwd)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/kvd
PATH=$PATH:/usr/sbin

if [ "$(id -u)" -ne 0 ] || ! hash buildah debootstrap ip runc; then
	echo "the deployment tests need root and: apt-get install buildah debootstrap iproute2 runc" >&2
	exit 1
fi
for tool in actionlint:actionlint docker-compose:docker-compose etcd:etcd helm:kubernetes-helm \
	kube-apiserver:kubernetes-server=1.34 kubectl:kubernetes-client=1.34; do
	path=$("$root/internal/tools/conda-bin.sh" "${tool%:*}" "${tool#*:}")
	PATH=$PATH:$(dirname "$path")
done

# Keep the images apart from the user's own. Overlay mounts cannot be stored on an overlay mount.
mkdir -p "$cache"
driver=overlay
[ "$(stat -fc %T "$cache")" != overlayfs ] || driver=vfs
export CONTAINERS_STORAGE_CONF=$cache/storage.conf BUILDAH_ISOLATION=chroot
cat >"$CONTAINERS_STORAGE_CONF" <<END
[storage]
driver = "$driver"
graphroot = "$cache/containers"
runroot = "$cache/containers-run"
END
trap '{ buildah rm --all && buildah rmi --prune; } >/dev/null' EXIT

# import IMAGE SOURCE... DESTINATION creates an image that contains only the given files.
import() {
	local container
	container=$(buildah from scratch)
	buildah copy --quiet "$container" "${@:2}"
	buildah config --env PATH=/usr/sbin:/usr/bin "$container"
	buildah commit --quiet --rm "$container" "$1"
}

if ! buildah inspect --type image base &>/dev/null; then
	rm -rf "$cache/bookworm"
	debootstrap --variant=minbase bookworm "$cache/bookworm"
	import base "$cache/bookworm" /
	rm -rf "$cache/bookworm"
fi
release=$root/artifacts/release
import binaries "$release"/kvd_linux_*/kvd "$release"/kvctl_linux_*/kvctl "$release"/kvd-s3_linux_*/kvd-s3 \
	"$release"/kvd-csi_linux_*/kvd-csi /src/bin/
build=(buildah build --quiet --layers --pull-never)
"${build[@]}" -t kvd -f "$root/deploy/Dockerfile" \
	--build-arg BASE=localhost/base --build-arg BINARIES=localhost/binaries "$root/deploy"
"${build[@]}" -t host -f "$root/internal/test/deploy/testdata/host.Dockerfile" "$release"
"${build[@]}" -t tutorial -f "$root/internal/test/deploy/testdata/tutorial.Dockerfile" "$release"

# PyTorch takes gigabytes, so it is installed once and mounted instead of being part of an image.
export KVD_TEST_TORCH=$cache/torch
"$root/python/.venv/bin/uv" pip install --quiet --python "$root/python/.venv/bin/python" --python-version 3.11 \
	--target "$KVD_TEST_TORCH" torch numpy pillow
sed -i '1s|.*|#!/usr/bin/env python|' "$KVD_TEST_TORCH/bin/torchrun"

PATH=$(echo "$release"/kvctl_linux_*):$PATH
unshare --net --pid --mount-proc --kill-child bash -ec '
	mkdir -p /run/netns
	mount -t tmpfs tmpfs /run/netns
	ip link set lo up
	ip link add kvd-test up address 02:00:00:00:74:01 type bridge
	ip address add 10.74.0.1/24 dev kvd-test
	"$@" & wait $!' bash "$@"
