package filesystem

import (
	"os"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestSynchronousWriteWithDirectIOCommits(t *testing.T) {
	forEachWritable(t, func(t *testing.T, s *source) {
		m := s.mount()
		for name, flags := range map[string]int{
			"log":        appending | syscall.O_SYNC,
			"write-only": replacing | syscall.O_DSYNC,
			"O_DIRECT":   updating | os.O_CREATE | syscall.O_DIRECT | syscall.O_DSYNC,
		} {
			d := m.mustOpen(name, flags)
			if !d.directIO && flags&syscall.O_DIRECT == 0 {
				continue // the kernel sends FSYNC
			}
			require.NoError(t, d.write("one"))
			require.Equal(t, "one", s.get(name), name)
			require.NoError(t, d.write(" two"))
			require.Equal(t, "one two", s.get(name), name)
			require.NoError(t, d.close())
		}
	})
}

func TestSynchronousWriteReportsAFailedCommit(t *testing.T) {
	s := replicated(t)
	s.put(contents{"log": "old"})
	d := s.mount().mustOpen("log", appending|syscall.O_SYNC)
	s.delete("log")
	require.ErrorIs(t, d.write("new"), syscall.ESTALE)
}
