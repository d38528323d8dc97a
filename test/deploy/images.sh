# Sourced by the scripts that build images, which set $root and $cache. It gives Buildah its own
# storage in $cache, apart from the user's images, and creates the image "base" there.

# Overlay mounts cannot be stored on an overlay mount.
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
export CONTAINERS_CONF=$cache/containers.conf
printf '[network]\nnetwork_config_dir = "%s"\n' "$cache/networks" >"$CONTAINERS_CONF"
echo '{"default": [{"type": "insecureAcceptAnything"}]}' >"$cache/policy.json"
buildah_options=(--quiet --signature-policy "$cache/policy.json")

# import IMAGE SOURCE... DESTINATION creates an image that contains only the given files.
import() {
	local container
	container=$(buildah from "${buildah_options[@]}" scratch)
	buildah copy --quiet "$container" "${@:2}"
	buildah config --env PATH=/usr/sbin:/usr/bin "$container"
	buildah commit "${buildah_options[@]}" --rm "$container" "$1"
}

# build IMAGE DOCKERFILE [OPTION...] CONTEXT
build() {
	buildah build "${buildah_options[@]}" --layers --pull-never -t "$1" -f "$2" "${@:3}"
}

# build_kvd PROGRAM... builds deploy/Dockerfile as the image "kvd", with programs that are already compiled.
build_kvd() {
	import binaries "$@" "$root/bin/NOTICES" /src/bin/
	build kvd "$root/deploy/Dockerfile" \
		--build-arg BASE=localhost/base --build-arg BINARIES=localhost/binaries "$root/deploy"
}

prune_images() { { buildah rm --all && buildah rmi --prune; } >/dev/null; }

if ! buildah inspect --type image base &>/dev/null; then
	rm -rf "$cache/bookworm"
	debootstrap --variant=minbase bookworm "$cache/bookworm"
	import base "$cache/bookworm" /
	rm -rf "$cache/bookworm"
fi
