#!/usr/bin/env bash
# Runs a static arm64 program, for `go test -exec`, as root under Debian's kernel in QEMU. User-mode
# emulation would be simpler, but lacks the robust futexes that the shared memory transport needs.
#
#   arm64-guest.sh PAGES PROGRAM [ARGUMENT...]
#
# PAGES is the kernel's page size, 4k or 16k. NVIDIA Grace often runs with pages of 64 KiB, but
# Debian has no such kernel. Pages of 16 KiB also change the size of transparent huge pages, to 32
# MiB.
set -euo pipefail

pages=$1
shift
case $pages in
4k) flavor=cloud-arm64 ;;
16k) flavor=arm64-16k ;;
*)
	echo "arm64-guest.sh: the page size is \"$pages\"; pass 4k or 16k" >&2
	exit 2
	;;
esac

cache=${XDG_CACHE_HOME:-$HOME/.cache}/kvd/arm64-guest-$pages
mkdir -p "${cache%/*}"
work=$(mktemp -d "$cache.XXXXXX")
trap 'rm -rf "$work"' EXIT

# download puts the kernel and BusyBox in $cache. It has its own package lists, to leave the host's alone.
download() (
	cd "$work"
	mkdir -p lists/partial files
	touch status
	apt=(-o APT::Architecture=arm64 -o APT::Architectures=arm64 -o APT::Sandbox::User="$(id -un)"
		-o Dir::State::Lists="$work/lists" -o Dir::State::Status="$work/status" -o Dir::Cache="$work")
	apt-get "${apt[@]}" -qq update
	# Debian 12 has pages of 16 KiB only in a newer series, whose name is
	# linux-image-6.12-arm64-16k. Sorting puts the default series last if there is one.
	series=$(apt-cache "${apt[@]}" search -n "^linux-image-([0-9]+[.][0-9]+-)?$flavor\$" | LC_ALL=C sort | tail -n 1)
	kernel=$(apt-cache "${apt[@]}" depends "${series%% *}" | awk '/Depends: linux-image/ { print $2 }')
	apt-get "${apt[@]}" -qq download "$kernel" busybox-static
	for package in *.deb; do dpkg-deb -x "$package" unpacked; done
	cp unpacked/boot/vmlinuz-* files/kernel
	cp "$(find unpacked -type f -path '*bin/busybox')" files/
	mv -T files "$cache"
)
[ -d "$cache" ] || download >&2

root=$work/root
mkdir -p "$root"/{bin,dev,proc,sys,tmp}
cp "$cache/busybox" "$root/bin/"
cp "$1" "$root/program"
shift
cat >"$root/init" <<END
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t devtmpfs dev /dev
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t tmpfs tmp /tmp
mount -t cgroup2 cgroup /sys/fs/cgroup
echo +memory >/sys/fs/cgroup/cgroup.subtree_control
stty -onlcr
/program ${*@Q}
echo "guest: exit status \$?"
poweroff -f
END
chmod -R 755 "$root"
(cd "$root" && find . | cpio --quiet -o -H newc -R 0:0) >"$work/initrd"

# The default huge page size is not the one that kvd uses, as on hosts with pages of 64 KiB.
qemu-system-aarch64 -machine virt -cpu neoverse-n1 -smp 2 -m 2048 -nodefaults -display none -no-reboot \
	-serial stdio -kernel "$cache/kernel" -initrd "$work/initrd" \
	-append 'console=ttyAMA0 loglevel=1 panic=-1 cryptomgr.notests default_hugepagesz=32M hugepagesz=2M hugepages=8' \
	</dev/null | tee "$work/output"
grep -q '^guest: exit status 0$' "$work/output"
