package filesystem

import (
	"maps"
	"math"
	"slices"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
)

func TestReadersAfterARestart(t *testing.T) {
	c := startCluster(t)
	for _, test := range []struct {
		name    string
		restart func(*mount)
		becomes string // what another host makes of "old" meanwhile
		err     error
	}{
		{name: "crash, unchanged", restart: (*mount).crash, becomes: "old"},
		{name: "crash, replaced", restart: (*mount).crash, becomes: "new", err: syscall.ESTALE},
		{name: "crash, removed", restart: (*mount).crash, becomes: absent, err: syscall.ESTALE},
		{name: "crash, appended", restart: (*mount).crash, becomes: "older", err: syscall.ESTALE},
		{name: "planned, appended", restart: (*mount).restart, becomes: "older"},
		{name: "planned, replaced by a longer file", restart: (*mount).restart, becomes: "newer", err: syscall.ESTALE},
	} {
		t.Run(test.name, func(t *testing.T) {
			s := c.namespace(t, admin.NamespaceSpec{})
			s.put(contents{"dir/f": "old"})
			m := s.mount()
			f := m.mustOpen("dir/f", reading)
			test.restart(m)
			switch test.becomes {
			case "old":
			case absent:
				s.delete("dir/f")
			default:
				s.put(contents{"dir/f": test.becomes})
			}
			got, err := f.read()
			require.ErrorIs(t, err, test.err)
			if err == nil {
				require.Equal(t, test.becomes, got)
			}
			require.NoError(t, f.close())
		})
	}
}

func TestWritersAfterACrash(t *testing.T) {
	write := func(f *descriptor) error { return f.write("+") }
	truncate := func(f *descriptor) error { return f.truncate(0) }
	allocate := func(f *descriptor) error { return f.allocate(0, kib) }
	sync := (*descriptor).sync
	withFakeClock(t, func(t *testing.T) {
		s := replicated(t)
		m := s.mount()
		for _, test := range []struct {
			name   string
			flags  int
			synced bool
			next   func(*descriptor) error
			err    error // of next and of close
			want   string
		}{
			{name: "sync of lost changes", flags: replacing, next: sync, err: syscall.ESTALE, want: "old"},
			{name: "append to lost lines", flags: appending, next: write, err: syscall.ESTALE, want: "old"},
			{name: "sync", flags: replacing, synced: true, next: sync, want: "new"},
			{name: "append", flags: appending, synced: true, next: write, want: "oldnew+"},
			{name: "write", flags: replacing, synced: true, next: write, err: syscall.ESTALE, want: "new"},
			{name: "truncate", flags: replacing, synced: true, next: truncate, err: syscall.ESTALE, want: "new"},
			{name: "allocate", flags: replacing, synced: true, next: allocate, err: syscall.ESTALE, want: "new"},
		} {
			s.put(contents{test.name: "old"})
			f := m.startWriting(test.name, test.flags, "new")
			if test.synced {
				require.NoError(t, f.sync(), test.name)
			}
			m.crash()
			require.ErrorIs(t, test.next(f), test.err, test.name)
			require.ErrorIs(t, f.close(), test.err, test.name)
			require.Equal(t, test.want, s.get(test.name), test.name)
			require.Equal(t, test.want, m.mustReadFile(test.name), test.name)
		}
	})
}

func TestReaderClosesAFileWhoseChangesWereLost(t *testing.T) {
	withFakeClock(t, func(t *testing.T) {
		s := replicated(t)
		s.put(contents{"f": "old"})
		m := s.mount()
		reader := m.mustOpen("f", reading)
		writer := m.startWriting("f", appending, "new")
		m.crash()
		require.NoError(t, reader.close())
		require.ErrorIs(t, writer.close(), syscall.ESTALE)
	})
}

func TestPlannedRestartLosesNoLine(t *testing.T) {
	forEachWritable(t, func(t *testing.T, s *source) {
		m := s.mount()
		log := m.startWriting("log", appending, "before ")
		m.restart()
		require.NoError(t, s.mount().writeFile("log", appending, "theirs "))
		require.NoError(t, log.write("after"))
		require.NoError(t, log.close())
		require.Equal(t, "before theirs after", s.get("log"))
	})
}

func TestWhatPostponesARestart(t *testing.T) {
	s := replicated(t)
	s.put(contents{"read": "", "locked": ""})
	m := s.mount()
	m.mustOpen("read", reading)
	m.mustOpen("log", appending)
	m.mustOpen("written", replacing)
	m.mustOpen("removed log", appending)
	require.NoError(t, m.remove("removed log"))
	require.NoError(t, m.mustOpen("locked", reading).flock(readLock))
	require.Equal(t, []string{"locked", "removed log", "written"}, m.fs.BusyKeys())
}

func TestListingContinuesAfterACrash(t *testing.T) {
	c := startCluster(t)
	for name, change := range map[string]func(s *source, listed []string){
		"unchanged":            func(*source, []string) {},
		"earlier name added":   func(s *source, _ []string) { s.put(contents{"a": ""}) },
		"earlier name removed": func(s *source, listed []string) { s.delete(listed[0]) },
		"listed names removed": func(s *source, listed []string) {
			for _, key := range listed {
				s.delete(key)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := c.namespace(t, admin.NamespaceSpec{})
			files := numbered("f", pageSize/10) // several replies
			s.put(files)
			m := s.mount()
			d, err := m.openDir(".")
			require.NoError(t, err)
			before, err := d.take(1)
			require.NoError(t, err)

			m.crash()
			change(s, namesOf(before))
			after, err := d.take(math.MaxInt)
			require.NoError(t, err)
			require.Equal(t, slices.Sorted(maps.Keys(files)), namesOf(slices.Concat(before, after)))
		})
	}
}

func TestCrashRefusesChangesUntilLostLocksAreReleased(t *testing.T) {
	withFakeClock(t, func(t *testing.T) {
		s := replicated(t)
		s.put(contents{"unlocked": "", "closed": ""})
		m := s.mount()
		unlocked := m.locked("unlocked")
		closed := m.locked("closed")
		m.crash()
		require.NoError(t, m.admitRead())
		require.ErrorIs(t, m.admitChange(), syscall.EIO)

		require.ErrorIs(t, unlocked.flock(noLock), syscall.EIO)
		require.ErrorIs(t, m.admitChange(), syscall.EIO)
		require.NoError(t, closed.close())
		require.NoError(t, m.admitChange())
	})
}
