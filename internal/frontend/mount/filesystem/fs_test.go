package filesystem

import (
	"slices"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"github.com/stretchr/testify/require"
)

func TestOpenFileKeepsItsVersion(t *testing.T) {
	s := replicated(t)
	m := s.mount()
	old := noise(chunkedSize)
	s.put(contents{"replaced": old, "removed": old})
	replaced := m.mustOpen("replaced", reading)
	removed := m.mustOpen("removed", reading)

	s.put(contents{"replaced": "new"})
	s.delete("removed")
	require.Equal(t, contents{"replaced": "new"}, m.walk())
	requireSame(t, old, replaced.mustRead())
	requireSame(t, old, removed.mustRead())
}

// The kernel repeats an open only once, so the second attempt must work however fast the file changes.
func TestRepeatedOpenSucceeds(t *testing.T) {
	withFakeClock(t, func(t *testing.T) {
		s := replicated(t)
		for name, outdate := range map[string]func(){
			"replaced": func() { s.put(contents{"f": "second"}) },
			"removed":  func() { s.delete("f") },
		} {
			m := s.mount()
			open := func(node uint64) error {
				return errorOf(m.fs.Open(nil, &fuse.OpenIn{InHeader: m.header(node)}, &fuse.OpenOut{}))
			}
			s.put(contents{"f": "first"})
			cached := m.mustLookup("f")
			outdate()
			require.ErrorIs(t, open(cached.NodeId), syscall.ESTALE, name)

			s.put(contents{"f": "third"})
			fresh := m.mustLookup("f")
			s.delete("f")
			require.NoError(t, open(fresh.NodeId), name)
		}
	})
}

// The ranks of a job share a log, so it changes through this mount too while an open is repeated.
func TestRepeatedOpenBesideALocalWriter(t *testing.T) {
	for _, test := range []struct {
		name string
		// What another process on the same host appends around the repeated lookup.
		before, during, after string
	}{
		{name: "before the lookup", before: "c"},
		{name: "during the lookup", during: "c"},
		{name: "after the lookup", after: "c"},
	} {
		t.Run(test.name, func(t *testing.T) {
			s := replicated(t)
			m := s.mount()
			neighbor := new(*m)
			neighbor.caller, _ = startProcess(t)
			var opened fuse.OpenOut
			open := func(node uint64) error {
				return errorOf(m.fs.Open(nil, &fuse.OpenIn{InHeader: m.header(node)}, &opened))
			}
			s.put(contents{"log": "a"})
			cached := m.mustLookup("log")
			s.put(contents{"log": "ab"})
			require.ErrorIs(t, open(cached.NodeId), syscall.ESTALE)

			require.NoError(t, neighbor.writeFile("log", appending, test.before))
			writing := neighbor.startWriting("log", appending, test.during)
			fresh := m.mustLookup("log")
			require.NoError(t, writing.close())
			require.NoError(t, neighbor.writeFile("log", appending, test.after))

			require.NoError(t, open(fresh.NodeId))
			f := &descriptor{m: m, node: fresh.NodeId, handle: opened.Fh}
			require.Equal(t, "abc", f.mustRead())
			require.NoError(t, f.close())
			m.requireNothingOpen()
		})
	}
}

// A process can be killed between the lookup and the open that the kernel repeats for it.
func TestAbandonedRetryClosesItsFile(t *testing.T) {
	withFakeClock(t, func(t *testing.T) {
		s := replicated(t)
		m := s.mount()
		s.put(contents{"f": "first"})
		cached := m.header(m.mustLookup("f").NodeId)
		s.put(contents{"f": "second"})
		require.ErrorIs(t, errorOf(m.fs.Open(nil, &fuse.OpenIn{InHeader: cached}, &fuse.OpenOut{})), syscall.ESTALE)
		// Linux looks the name up once to check its cached entry, and once more to replace it.
		m.mustLookup("f")
		m.mustLookup("f")

		time.Sleep(retryTimeout)
		synctest.Wait()
		m.requireNothingOpen()
	})
}

func TestSnapshotShowsOneRevision(t *testing.T) {
	b := startBucket(t)
	old := noise(chunkedSize)
	b.Put("cached", []byte(old))
	b.Put("uncached", []byte("old"))
	s := b.cached()
	revision, err := s.client.At(t.Context(), "")
	require.NoError(t, err)
	snapshot := s.mount(readOnly, func(cfg *Config) { cfg.Client = revision })
	current := s.mount(readOnly)
	requireSame(t, old, current.mustReadFile("cached"))

	changed := contents{"cached": "new", "uncached": "new", "added": "new"}
	for key, value := range changed {
		b.Put(key, []byte(value))
	}
	require.Equal(t, changed, current.walk())
	requireSame(t, old, snapshot.mustReadFile("cached"))
	require.ErrorIs(t, failure(snapshot.readFile("uncached")), syscall.ESTALE)
	require.ErrorIs(t, failure(snapshot.readFile("added")), syscall.ENOENT)
	entries, err := snapshot.list(".")
	require.NoError(t, err)
	require.Equal(t, []string{"cached", "uncached"}, namesOf(entries))
	require.Equal(t, forever, snapshot.mustLookup("cached").EntryTimeout())
}

func TestHowLongTheKernelMayCache(t *testing.T) {
	const maxAge, short, long = time.Hour, time.Second, time.Hour - time.Second
	for _, test := range []struct {
		name                          string
		source                        func(*bucket) *source
		file, attributes, missingName time.Duration
	}{
		{name: "read-only", source: (*bucket).cached, file: short, attributes: forever, missingName: long},
		{name: "writable", source: (*bucket).writeBack, file: long, attributes: long, missingName: 0},
	} {
		t.Run(test.name, func(t *testing.T) {
			b := startBucket(t)
			b.Put("f", nil)
			b.Put("dir/f", nil)
			m := test.source(b).mount(withMaxAge(maxAge))
			require.Equal(t, long, m.mustLookup("dir").EntryTimeout())
			require.Equal(t, test.file, m.mustLookup("f").EntryTimeout())
			require.Equal(t, test.attributes, m.mustLookup("f").AttrTimeout())
			missing, err := m.lookup("missing")
			require.ErrorIs(t, err, syscall.ENOENT)
			require.Equal(t, test.missingName, missing.EntryTimeout())
		})
	}
}

func TestPrefixSelectsTheKeys(t *testing.T) {
	s := replicated(t)
	s.put(contents{"run": "outside", "run2/f": "outside"})
	m := s.mount(func(cfg *Config) { cfg.Prefix = "run/" })
	isEmpty := func() bool {
		empty, err := m.fs.CheckRead(t.Context())
		require.NoError(t, err)
		return empty
	}
	require.True(t, isEmpty())
	require.NoError(t, m.writeFile("f", replacing, "inside"))
	require.False(t, isEmpty())
	require.Equal(t, "inside", s.get("run/f"))
	require.Equal(t, contents{"f": "inside"}, m.walk())
}

func TestModificationTimes(t *testing.T) {
	earlier := time.Date(2001, time.January, 1, 0, 0, 0, 0, time.UTC)
	later := earlier.Add(time.Hour)
	s := replicated(t)
	s.put(contents{"dir/sub/closed": "data"})
	m := s.mount()
	require.NoError(t, m.touch("dir/sub/closed", later))
	f := m.startWriting("dir/open", replacing, "data")
	require.NoError(t, m.touch("dir/open", earlier))
	require.NoError(t, f.close())
	require.NoError(t, m.rename("dir", "moved"))

	otherHost := s.mount()
	for name, want := range map[string]time.Time{"moved/open": earlier, "moved/sub/closed": later, "moved": later} {
		got, err := otherHost.stat(name)
		require.NoError(t, err)
		require.Equal(t, want, got.ModTime().UTC(), name)
	}
}

// admit returns what the dispatcher would hear before a request.
func (m *mount) admit(node uint64, changesFiles bool) error {
	return errorOf(m.fs.Admit(new(m.header(node)), changesFiles))
}

func (m *mount) admitRead() error   { return m.admit(rootID, false) }
func (m *mount) admitChange() error { return m.admit(rootID, true) }

func TestAdmit(t *testing.T) {
	s := replicated(t)
	s.put(contents{"f": ""})
	m := s.mount(readOnly)
	require.NoError(t, m.admitRead())
	require.ErrorIs(t, m.admitChange(), syscall.EROFS)

	forgotten := m.mustLookup("f").NodeId
	m.fs.Forget(forgotten, 1)
	require.ErrorIs(t, m.admit(forgotten, false), syscall.ESTALE)
}

func TestDirectoriesFollowTheFileMode(t *testing.T) {
	s := replicated(t)
	for fileMode, want := range map[uint32]uint32{0: 0o755, 0o755: 0o755, 0o640: 0o750, 0o600: 0o700} {
		got, err := s.mount(func(cfg *Config) { cfg.FileMode = fileMode }).stat(".")
		require.NoError(t, err)
		require.Equal(t, syscall.S_IFDIR|want, got.Mode)
	}
}

func TestAnyOwnerIgnoresRoot(t *testing.T) {
	m := replicated(t).mount(func(cfg *Config) { cfg.AnyOwner = true })
	job := fuse.Owner{Uid: 1000, Gid: 100}
	root := fuse.Owner{}
	for _, caller := range []fuse.Owner{job, root} {
		m.caller.Owner = caller
		require.NoError(t, m.admitRead())
		got, err := m.stat(".")
		require.NoError(t, err)
		require.Equal(t, job, got.Owner)
	}
}

func TestKernelIsAskedToForgetExcessInodes(t *testing.T) {
	withFakeClock(t, func(t *testing.T) {
		s := replicated(t)
		s.put(contents{"dir/f": ""})
		m := s.mount(func(cfg *Config) { cfg.MaxInodes = 1 }) // only the root
		m.notified.pruneStatus = fuse.ENOSYS
		excess := []uint64{m.mustLookup("dir").NodeId, m.mustLookup("dir/f").NodeId}
		m.fs.Start(t.Context())
		time.Sleep(time.Second)
		got := m.notified.take()
		require.Subset(t, got.inodes, excess)
		require.Equal(t, []string{"f"}, slices.Compact(got.names), "a kernel that cannot prune drops the names of files")
	})
}
