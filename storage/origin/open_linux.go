package origin

import (
	"fmt"
	"os"
	"strings"

	"golang.org/x/sys/unix"
)

// openBeneath opens a file with the confinement of os.Root, which the kernel enforces (Linux 5.6):
// path, which may be empty, stays inside store, and name inside path. It makes a few system calls,
// whereas os.Root makes several for each path element.
func openBeneath(store, path, name string) (fd int, err error) {
	const dirFlags = unix.O_PATH | unix.O_DIRECTORY | unix.O_CLOEXEC
	const confined = unix.RESOLVE_BENEATH | unix.RESOLVE_NO_MAGICLINKS
	root, err := unix.Open(store, dirFlags, 0)
	if err != nil {
		return -1, err
	}
	defer unix.Close(root)
	if path != "" {
		root, err = unix.Openat2(root, path, &unix.OpenHow{Flags: dirFlags, Resolve: confined})
		if err != nil {
			return -1, err
		}
		defer unix.Close(root)
	}
	return unix.Openat2(root, name, &unix.OpenHow{Flags: openFlags | unix.O_CLOEXEC, Resolve: confined})
}

// isKvdDir reports whether a name in a directory leads to a directory in a kvd mount, other than the one with
// the given device. It takes the attributes that the kernel has cached, so it does not ask that mount for them.
func isKvdDir(dirfd int, name string, except uint64) bool {
	var st unix.Statx_t
	if unix.Statx(dirfd, name, unix.AT_STATX_DONT_SYNC, unix.STATX_TYPE, &st) != nil {
		return false
	}
	if st.Mode&unix.S_IFMT != unix.S_IFDIR || unix.Mkdev(st.Dev_major, st.Dev_minor) == except {
		return false
	}
	mounts, _ := os.ReadFile("/proc/self/mountinfo") // see proc_pid_mountinfo(5)
	device := fmt.Sprintf(" %d:%d ", st.Dev_major, st.Dev_minor)
	for line := range strings.Lines(string(mounts)) {
		if strings.Contains(line, device) && strings.Contains(line, " - fuse.kvd ") {
			return true
		}
	}
	return false
}
