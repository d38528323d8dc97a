//go:build e2e

package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ops/devcluster"
)

// TestMountUnitIsPrivate runs the command of the systemd unit, first as it is and then with the options that
// the unit's comment suggests.
func TestMountUnitIsPrivate(t *testing.T) {
	if _, err := os.Stat("/dev/fuse"); err != nil || os.Geteuid() != 0 {
		t.Skip("mounting for other users needs root and /dev/fuse")
	}
	unit := readFile(t, moduleRoot+"/deploy/systemd/kvd-mount@.service")
	execStart := regexp.MustCompile(`(?m)^ExecStart=/usr/bin/kvd (.*)`).FindStringSubmatch(unit)[1]
	suggested := regexp.MustCompile(`(?m)^# +OPTIONS=(.*)`).FindStringSubmatch(unit)[1]
	c := newCluster(t, devcluster.Config{Nodes: 1})
	require.Zero(t, c.kvctl(t, "put", "secret", "value").code)

	member := &syscall.Credential{Uid: 1001, Gid: 2000}
	stranger := &syscall.Credential{Uid: 1002, Gid: 1002}
	for options, admitsMember := range map[string]bool{"": false, suggested: true} {
		dir := tempDir(t)
		args := strings.NewReplacer("${SOURCE}", "default", "%f", dir, "$OPTIONS", options).Replace(execStart)
		mount := command{bin: kvdBin, args: strings.Fields(args + " --background"), env: c.env()}.run(t)
		require.Zero(t, mount.code, mount.text())
		t.Cleanup(func() {
			unmount := command{bin: kvdBin, args: []string{"unmount", dir}}.run(t)
			require.Zero(t, unmount.code, unmount.text())
		})
		succeeds := func(user *syscall.Credential, program, path string) bool {
			cmd := exec.Command(program, path)
			cmd.SysProcAttr = &syscall.SysProcAttr{Credential: user}
			return cmd.Run() == nil
		}
		file := filepath.Join(dir, "secret")
		require.True(t, succeeds(nil, "cat", file), options)
		require.Equal(t, admitsMember, succeeds(member, "cat", file), options)
		require.False(t, succeeds(stranger, "cat", file), options)
		require.False(t, succeeds(stranger, "ls", dir), options)
	}
}
