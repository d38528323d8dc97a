#!/usr/bin/env bash
# Builds the cluster's images from the programs in bin/, and saves them in $KVD_TEST_CLUSTER/images.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
root=$here/../..
cache=${XDG_CACHE_HOME:-$HOME/.cache}/kvd

. "$root/test/deploy/images.sh"
trap prune_images EXIT
build_kvd "$root"/bin/{kvd,kvctl,kvd-csi,kvd-s3}
build pause "$here/testdata/pause.Dockerfile" "$here/testdata"
import package "$root/python/src/kvd" /usr/lib/python3/dist-packages/kvd
build trainer "$here/testdata/trainer.Dockerfile" "$here/testdata"

rm -rf "$KVD_TEST_CLUSTER/images"
mkdir "$KVD_TEST_CLUSTER/images"
# The names are those in the guide and the examples.
for image in kvd pause trainer; do
	buildah push "${buildah_options[@]}" "$image" \
		"docker-archive:$KVD_TEST_CLUSTER/images/$image.tar:registry.example.com/$image:v1"
done
