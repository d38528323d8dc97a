package harness

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/test/framework/daemon"
)

// VersionOf runs a program and returns its first line of output.
func VersionOf(path string, args ...string) string {
	out, err := exec.Command(path, args...).Output()
	if err != nil {
		return "unknown"
	}
	first, _, _ := strings.Cut(strings.TrimSpace(string(out)), "\n")
	return first
}

// removeAtExit starts a process that removes dir when this one exits, even if it is killed. The
// returned function removes dir at once.
func removeAtExit(dir string) (remove func() error, err error) {
	// Servers that are still dying can make the first attempt fail.
	const script = `read _; rm -rf --one-file-system "$0" || { sleep 2; rm -rf --one-file-system "$0"; }`
	cmd := exec.Command("sh", "-c", script, dir)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // escapes signals to this process group
	lifeline, err := cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	return func() error {
		_ = lifeline.Close()
		if err := cmd.Wait(); err != nil {
			return fmt.Errorf("remove %s: %w", dir, err)
		}
		return nil
	}, nil
}

// RunQuietly runs a program, and returns its output only if it fails.
func RunQuietly(ctx context.Context, program string, args ...string) error {
	cmd := exec.CommandContext(ctx, program, args...)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("run %s: %w\n%s", filepath.Base(program), err, daemon.Tail(string(out), 10))
	}
	return nil
}

// CheckMounted returns an error unless dir is in a FUSE file system.
func CheckMounted(dir string) error {
	var stat unix.Statfs_t
	if err := unix.Statfs(dir, &stat); err != nil || stat.Type == unix.FUSE_SUPER_MAGIC {
		return err
	}
	return errors.New("not mounted")
}
