package testutil

import (
	"os"

	"golang.org/x/sys/unix"
)

// KeepTempDirsInMemory makes the temporary directories of this process use /dev/shm, where files are
// cheap to create and a busy disk cannot stall a test. It does nothing if the user has chosen a
// directory, or if /dev/shm is as small as it is in a container. Call it from TestMain.
func KeepTempDirsInMemory() {
	const dir = "/dev/shm"
	const minFreeBytes = 4 << 30
	var fs unix.Statfs_t
	if os.Getenv("TMPDIR") != "" || unix.Access(dir, unix.W_OK) != nil || unix.Statfs(dir, &fs) != nil {
		return
	}
	if fs.Bavail*uint64(fs.Bsize) >= minFreeBytes {
		_ = os.Setenv("TMPDIR", dir) // The name and the value are valid.
	}
}
