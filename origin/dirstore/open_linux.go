package dirstore

import (
	"slices"
	"syscall"

	"github.com/moby/sys/mountinfo"
	"golang.org/x/sys/unix"
)

// searchFlags open a directory to look up names in it, which needs no permission to read it.
const searchFlags = unix.O_PATH | unix.O_DIRECTORY | unix.O_CLOEXEC

// setLockAndWait is the fcntl command whose lock belongs to one open file, not to the process.
const setLockAndWait = unix.F_OFD_SETLKW

// openWithoutLinks opens a directory in one call (Linux 5.6), unless its path has a symbolic link.
func openWithoutLinks(dir string) (fd int, err error) {
	return unix.Openat2(unix.AT_FDCWD, dir, &unix.OpenHow{Flags: searchFlags, Resolve: unix.RESOLVE_NO_SYMLINKS})
}

// openBeneath opens a file below a directory with the confinement of os.Root, which the kernel
// enforces (Linux 5.6). It makes one system call, whereas os.Root makes several for each path element.
func openBeneath(dir int, name string) (fd int, err error) {
	const confined = unix.RESOLVE_BENEATH | unix.RESOLVE_NO_MAGICLINKS
	return unix.Openat2(dir, name, &unix.OpenHow{Flags: openFlags | unix.O_CLOEXEC, Resolve: confined})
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
	mounts, _ := mountinfo.GetMounts(mountinfo.FSTypeFilter("fuse.kvd")) // none if the table is unreadable
	return slices.ContainsFunc(mounts, func(m *mountinfo.Info) bool {
		return m.Major == int(st.Dev_major) && m.Minor == int(st.Dev_minor)
	})
}

func timesOf(st *syscall.Stat_t) (mtime, ctime unix.Timespec) {
	return unix.Timespec(st.Mtim), unix.Timespec(st.Ctim)
}
