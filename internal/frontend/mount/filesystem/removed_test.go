package filesystem

import (
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

// forEachOrigin runs test on each kind of writable source whose files are in a bucket. The bucket has the file "f".
func forEachOrigin(t *testing.T, data string, test func(t *testing.T, b *bucket, s *source)) {
	kinds := map[string]func(*bucket) *source{"write-back": (*bucket).writeBack, "direct": (*bucket).direct}
	for name, open := range kinds {
		t.Run(name, func(t *testing.T) {
			b := startBucket(t)
			b.Put("f", []byte(data))
			test(t, b, open(b))
		})
	}
}

func TestOpenFileOutlivesItsName(t *testing.T) {
	old := noise(2 * chunkedSize)
	remove := func(m *mount) error { return m.remove("f") }
	for name, test := range map[string]struct {
		flags   int
		prepare func(f *descriptor) error
		remove  func(m *mount) error
		want    string
	}{
		"removed": {flags: reading, remove: remove, want: old},
		"replaced": {
			flags: reading,
			remove: func(m *mount) error {
				require.NoError(m.t, m.writeFile("new", replacing, "new"))
				return m.rename("new", "f")
			},
			want: old,
		},
		"edited": {
			flags:   updating,
			prepare: func(f *descriptor) error { return f.writeAt("x", 1) },
			remove:  remove,
			want:    old[:1] + "x" + old[2:],
		},
		"extended": {
			flags:   updating,
			prepare: func(f *descriptor) error { return f.writeAt("x", len(old)) },
			remove:  remove,
			want:    old + "x",
		},
		"appended to": {
			flags:   updating | syscall.O_APPEND,
			prepare: func(f *descriptor) error { return f.write("x") },
			remove:  remove,
			want:    old + "x",
		},
		"opened before a restart": {
			flags: reading,
			prepare: func(f *descriptor) error {
				f.m.restart()
				return nil
			},
			remove: remove,
			want:   old,
		},
	} {
		t.Run(name, func(t *testing.T) {
			forEachOrigin(t, old, func(t *testing.T, b *bucket, s *source) {
				m := s.mount()
				f := m.mustOpen("f", test.flags)
				if test.prepare != nil {
					require.NoError(t, test.prepare(f))
				}
				require.NoError(t, test.remove(m))
				require.NoError(t, s.client.Flush(t.Context(), nil, nil))
				requireSame(t, test.want, f.mustRead())
				require.Equal(t, []string{"f"}, m.fs.BusyKeys(), "a restart would lose the copy")

				require.NoError(t, f.close())
				require.Less(t, len(s.get("f")), len(old))
				require.Zero(t, m.fs.spool.used.Load())
				require.Zero(t, m.fs.copies.used.Load())
				require.Empty(t, m.fs.BusyKeys())
			})
		})
	}
}

func TestCopyDoesNotCountTowardTheSpoolSize(t *testing.T) {
	old := noise(2 * chunkedSize)
	forEachOrigin(t, old, func(t *testing.T, _ *bucket, s *source) {
		m := s.mount(withSpool(mib))
		f := m.mustOpen("f", reading)
		require.NoError(t, m.remove("f"))
		next := m.mustOpen("next", replacing)
		require.NoError(t, next.writeAt(noise(mib/2), 1))
		require.NoError(t, next.close())
		requireSame(t, old, f.mustRead())
	})
}

func TestOpenFileStaysIfItCannotBeCopied(t *testing.T) {
	old := noise(2 * chunkedSize)
	forEachOrigin(t, old, func(t *testing.T, _ *bucket, s *source) {
		m := s.mount(func(cfg *Config) { cfg.SpoolDir += "/gone" })
		f := m.mustOpen("f", reading)
		require.ErrorIs(t, m.remove("f"), syscall.EBUSY)
		require.Contains(t, m.log.String(), "--spool-dir")
		requireSame(t, old, f.mustRead())

		require.NoError(t, f.close())
		m.mustOpen("f", appending)
		require.NoError(t, m.remove("f"), "a writer needs no copy")
	})
}

func TestUnreadableOpenFileCanBeRemoved(t *testing.T) {
	forEachOrigin(t, noise(2*chunkedSize), func(t *testing.T, b *bucket, s *source) {
		m := s.mount()
		m.mustOpen("f", reading)
		b.Put("f", []byte("another host's"))
		require.NoError(t, m.remove("f"))
	})
}
