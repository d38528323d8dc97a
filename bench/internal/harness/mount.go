package harness

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/test/framework/daemon"
)

// Mount creates dir, and runs a command that serves a file system on it until the run ends.
func (r *Run) Mount(ctx context.Context, dir string, command ...string) (*daemon.Process, error) {
	if err := os.Mkdir(dir, 0o700); err != nil {
		return nil, err
	}
	name := filepath.Base(dir)
	p, err := r.Start(name, command[0], command[1:]...)
	if err != nil {
		return nil, err
	}
	r.Cleanup(func() {
		if unix.Unmount(dir, unix.MNT_DETACH) != nil {
			_ = exec.Command("fusermount3", "-u", "-z", dir).Run()
		}
	})
	mounted := func(context.Context) error { return CheckMounted(dir) }
	return p, daemon.WaitReady(ctx, name, []*daemon.Process{p}, mounted)
}
