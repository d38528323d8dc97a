//go:build e2e

package mount

import (
	"fmt"
	"os"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

func TestSynchronousWritesOutliveTheMount(t *testing.T) {
	ns := newNamespace(t)
	b := newBucket(t)
	for m, stored := range map[*mounted]func(string) string{
		ns.mount():                ns.stored,
		b.mount("", "--writable"): func(key string) string { return string(b.Contents(key)) },
	} {
		var names []string
		for _, access := range []int{os.O_WRONLY, os.O_RDWR, os.O_WRONLY | os.O_APPEND} {
			for _, sync := range []struct{ open, write int }{
				{open: unix.O_SYNC}, {open: unix.O_DSYNC}, {write: unix.RWF_DSYNC},
			} {
				name := fmt.Sprint(access, sync)
				f := m.open(name, os.O_CREATE|access|sync.open)
				for i, line := range []string{"one\n", "two\n"} {
					_, err := unix.Pwritev2(int(f.Fd()), [][]byte{[]byte(line)}, int64(i*len(line)), sync.write)
					require.NoError(t, err)
				}
				names = append(names, name)
			}
		}
		m.signalHost(syscall.SIGKILL)
		for _, name := range names {
			require.Equal(t, "one\ntwo\n", stored(name), name)
		}
	}
}
