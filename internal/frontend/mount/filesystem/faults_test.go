package filesystem

import (
	"bytes"
	"maps"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/origin/dirstore"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// beforeChange is what each of the changes starts from.
var beforeChange = contents{"dir/f": "old"}

// changes are the ways in which a program changes a mount. after omits directory markers.
var changes = []struct {
	name  string
	run   func(*mount) error
	after contents
}{{
	name:  "create",
	run:   func(m *mount) error { return m.writeFile("g", exclusive, "new") },
	after: contents{"dir/f": "old", "g": "new"},
}, {
	name:  "replace",
	run:   func(m *mount) error { return m.writeFile("dir/f", replacing, noise(chunkedSize)) },
	after: contents{"dir/f": noise(chunkedSize)},
}, {
	name:  "edit",
	run:   func(m *mount) error { return m.writeFile("dir/f", updating, "O") },
	after: contents{"dir/f": "Old"},
}, {
	name:  "append",
	run:   func(m *mount) error { return m.writeFile("dir/f", appending, "er") },
	after: contents{"dir/f": "older"},
}, {
	name:  "truncate",
	run:   func(m *mount) error { return m.truncate("dir/f", len("o")) },
	after: contents{"dir/f": "o"},
}, {
	name:  "link",
	run:   func(m *mount) error { return m.symlink("dir", "latest") },
	after: contents{"dir/f": "old", "latest.rclonelink": "dir"},
}, {
	name:  "remove",
	run:   func(m *mount) error { return m.remove("dir/f") },
	after: contents{},
}, {
	name:  "rename a file",
	run:   func(m *mount) error { return m.rename("dir/f", "g") },
	after: contents{"g": "old"},
}, {
	name:  "rename a directory",
	run:   func(m *mount) error { return m.rename("dir", "moved") },
	after: contents{"moved/f": "old"},
}}

// atEachRequest calls try with a new mount of the given contents, whose link is cut after no request, then
// after one, and so on until try no longer notices.
func atEachRequest(t *testing.T, stored contents, try func(*testing.T, *mount)) {
	// A commit must time out before the timer of a log waits for it, which would stop the clock.
	const timeout = logInterval / 10
	withFakeClock(t, func(t *testing.T) {
		c := startCluster(t)
		c.config.CallTimeout = time.Second
		for requests := 0; ; requests++ {
			s := c.namespace(t, admin.NamespaceSpec{})
			s.put(stored)
			m := s.mount(withTimeout(timeout))
			t.Logf("cutting the link after %d requests", requests)
			m.link.cutAfter(requests)
			try(t, m)
			m.requireNothingOpen()
			if !m.link.hasDropped() {
				require.NotZero(t, requests, "the requests bypass the link")
				return
			}
			m.link.restore()
		}
	})
}

func TestOutageDuringAChange(t *testing.T) {
	for _, change := range changes {
		bothNames := maps.Clone(beforeChange)
		maps.Copy(bothNames, change.after)
		t.Run(change.name, func(t *testing.T) {
			atEachRequest(t, beforeChange, func(t *testing.T, m *mount) {
				allowed := []contents{change.after}
				if err := change.run(m); err != nil {
					require.ErrorIs(t, err, syscall.EIO)
					require.True(t, m.link.hasDropped())
					require.NotEmpty(t, m.log.String(), "only the log can explain EIO")
					allowed = append(allowed, beforeChange, bothNames)
				}
				got := m.source.all()
				delete(got, "dir/")
				isAllowed := slices.ContainsFunc(allowed, func(want contents) bool { return maps.Equal(want, got) })
				require.True(t, isAllowed, "got %.20q", got)
			})
		})
	}
}

func TestOutageNeverLooksLikeMissingData(t *testing.T) {
	stored := contents{"dir/a": noise(chunkedSize), "dir/a/f": "", "dir/link.rclonelink": "a"}
	list := func(m *mount, dir string) (string, error) {
		entries, err := m.list(dir)
		return strings.Join(namesOf(entries), " "), err
	}
	for _, test := range []struct {
		name       string
		read       func(m *mount, path string) (string, error)
		path, want string
	}{
		{name: "file", read: (*mount).readFile, path: "dir/a", want: stored["dir/a"]},
		{name: "link", read: (*mount).readlink, path: "dir/link", want: "a"},
		{name: "directory", read: list, path: "dir", want: "a a.kvd-dir link"},
	} {
		t.Run(test.name, func(t *testing.T) {
			atEachRequest(t, stored, func(t *testing.T, m *mount) {
				got, err := test.read(m, test.path)
				if err != nil && m.link.hasDropped() {
					require.ErrorIs(t, err, syscall.EIO)
					return
				}
				require.NoError(t, err)
				requireSame(t, test.want, got)
			})
		})
	}
}

func TestCallsWaitThroughAShortOutage(t *testing.T) {
	withFakeClock(t, func(t *testing.T) {
		s := replicated(t)
		m := s.mount(withTimeout(time.Minute))
		f := m.startWriting("f", replacing, "data")
		m.link.cut()
		time.AfterFunc(10*time.Second, m.link.restore)
		require.NoError(t, f.close())
		require.Equal(t, "data", s.get("f"))
	})
}

func TestBucketRefusesADirectChange(t *testing.T) {
	b := startBucket(t)
	s := b.direct()
	s.put(beforeChange)
	m := s.mount()
	b.server.SetFaults(s3test.Faults{ReadOnly: true})
	for _, change := range changes {
		require.ErrorIs(t, change.run(m), syscall.EACCES, change.name)
		require.Equal(t, contents{"dir": isDir, "dir/f": "old"}, m.walk(), change.name)
	}
	require.ErrorIs(t, m.mkdir("new"), syscall.EACCES)

	b.server.SetFaults(s3test.Faults{Full: true})
	require.ErrorIs(t, m.writeFile("dir/f", replacing, "new"), syscall.ENOSPC)
	require.NoError(t, m.remove("dir/f"), "users must be able to free space")
	m.requireNothingOpen()
}

func TestCheckLoss(t *testing.T) {
	withFakeClock(t, func(t *testing.T) {
		store := dirstore.New(t.TempDir())
		m := startCluster(t, store).namespace(t, admin.NamespaceSpec{Origin: store.URL, Writable: true}).mount()
		report := func() string {
			buf := bytes.Repeat([]byte("?"), ReportSize)
			require.Equal(t, fuse.OK, m.fs.Ioctl(nil, &fuse.IoctlIn{Cmd: LossIoctl}, nil, nil, buf))
			return unix.ByteSliceToString(buf)
		}
		require.NoError(t, m.writeFile("f", replacing, "data"))
		require.Empty(t, report())

		m.link.cut()
		require.ErrorIs(t, m.fs.CheckLoss(), ErrLossUnknown)
		require.Contains(t, report(), ErrLossUnknown.Error())
	})
}
