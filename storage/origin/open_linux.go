package origin

import "golang.org/x/sys/unix"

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
