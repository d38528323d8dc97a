#!/usr/bin/env bash
# Builds the images, then runs the test binary "$@" in new network, mount and PID namespaces, so
# that no process, mount or interface outlives it. Tools and image layers are cached.
set -euo pipefail
root=$(cd "$(dirname "$0")/../.." && pwd)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/kvd
PATH=$PATH:/usr/sbin

if [ "$(id -u)" -ne 0 ] || ! hash buildah debootstrap ip runc; then
	echo "the deployment tests need root and: apt-get install buildah debootstrap iproute2 runc" >&2
	exit 1
fi
for tool in docker-compose:docker-compose; do
	path=$("$root/test/framework/tools/conda-bin.sh" "${tool%:*}" "${tool#*:}")
	PATH=$PATH:$(dirname "$path")
done

. "$root/test/deploy/images.sh"
trap prune_images EXIT
release=$root/artifacts/release
build_kvd "$root"/bin/{kvd,kvctl,kvd-s3,kvd-csi}
build host "$root/test/deploy/testdata/host.Dockerfile" "$release"
build tutorial "$root/test/deploy/testdata/tutorial.Dockerfile" "$release"

# PyTorch takes gigabytes, so it is installed once and mounted instead of being part of an image.
export KVD_TEST_TORCH=$cache/torch
"$root/python/.venv/bin/uv" pip install --quiet --python "$root/python/.venv/bin/python" --python-version 3.11 \
	--target "$KVD_TEST_TORCH" torch numpy pillow
sed -i '1s|.*|#!/usr/bin/env python|' "$KVD_TEST_TORCH/bin/torchrun"

PATH=$root/bin:$PATH
unshare --net --pid --mount-proc --kill-child bash -ec '
	mkdir -p /run/netns
	mount -t tmpfs tmpfs /run/netns
	ip link set lo up
	ip link add kvd-test up address 02:00:00:00:74:01 type bridge
	ip address add 10.74.0.1/24 dev kvd-test
	"$@" & wait $!' bash "$@"
