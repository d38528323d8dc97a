package origin

import "golang.org/x/sys/unix"

// openBeneath opens a file under dir with the confinement of os.Root, which the kernel enforces
// (Linux 5.6). It makes three system calls, whereas os.Root makes several for each path element.
func openBeneath(dir, name string) (fd int, err error) {
	root, err := unix.Open(dir, unix.O_PATH|unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
	if err != nil {
		return -1, err
	}
	defer unix.Close(root)
	return unix.Openat2(root, name, &unix.OpenHow{
		Flags: openFlags | unix.O_CLOEXEC, Resolve: unix.RESOLVE_BENEATH | unix.RESOLVE_NO_MAGICLINKS,
	})
}
