package memfs

import (
	"sync"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"
)

// With a plain vfs.MemFS, these operations deadlock within a few thousand clones.
func TestConcurrentCrashClone(t *testing.T) {
	const copies = 20000
	for name, use := range map[string]func(fs *FS, i int) error{
		"link": func(fs *FS, i int) error {
			if err := fs.Link("a", "link"); err != nil {
				return err
			}
			return fs.Remove("link")
		},
		"lock": func(fs *FS, i int) error {
			l, err := fs.Lock("lock")
			if err != nil {
				return err
			}
			return l.Close()
		},
		"reuse": func(fs *FS, i int) error {
			f, err := fs.ReuseForWrite([]string{"a", "b"}[i%2], []string{"b", "a"}[i%2], vfs.WriteCategoryUnspecified)
			if err != nil {
				return err
			}
			return f.Close()
		},
	} {
		t.Run(name, func(t *testing.T) {
			fs := New()
			f, err := fs.Create("a", vfs.WriteCategoryUnspecified)
			require.NoError(t, err)
			require.NoError(t, f.Close())
			done, begun := make(chan struct{}), make(chan struct{})
			var wg sync.WaitGroup
			wg.Go(func() {
				for i := 0; ; i++ {
					if i == 1 {
						close(begun)
					}
					select {
					case <-done:
						return
					default:
					}
					if err := use(fs, i); err != nil {
						t.Error(err)
						return
					}
				}
			})
			<-begun
			for range copies {
				fs.CrashClone(vfs.CrashCloneCfg{})
			}
			close(done)
			wg.Wait()
		})
	}
}

// A clone contains only synced data and can itself be cloned.
func TestCrashClone(t *testing.T) {
	fs := New()
	f, err := fs.Create("f", vfs.WriteCategoryUnspecified)
	require.NoError(t, err)
	_, err = f.Write([]byte("synced"))
	require.NoError(t, err)
	require.NoError(t, f.Sync())
	_, err = f.Write([]byte(", not synced"))
	require.NoError(t, err)
	require.NoError(t, f.Close())
	root, err := fs.OpenDir("")
	require.NoError(t, err)
	require.NoError(t, root.Sync())
	require.NoError(t, root.Close())
	left := fs.CrashClone(vfs.CrashCloneCfg{}).CrashClone(vfs.CrashCloneCfg{})
	info, err := left.Stat("f")
	require.NoError(t, err)
	require.EqualValues(t, len("synced"), info.Size())
}
