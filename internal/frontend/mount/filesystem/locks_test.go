package filesystem

import (
	"fmt"
	"os"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/s3test"
)

const (
	readLock  = syscall.F_RDLCK
	writeLock = syscall.F_WRLCK
	noLock    = syscall.F_UNLCK
)

// lockRequest is a request of fcntl. Each descriptor is an owner of its own.
func (d *descriptor) lockRequest(l fuse.FileLock) *fuse.LkIn {
	return &fuse.LkIn{InHeader: d.header(), Fh: d.handle, Owner: d.handle, Lk: l}
}

func (d *descriptor) flockRequest(kind uint32) *fuse.LkIn {
	in := d.lockRequest(fuse.FileLock{Typ: kind, End: lastByte})
	in.LkFlags = fuse.LK_FLOCK
	return in
}

func (d *descriptor) flock(kind uint32) error {
	return errorOf(d.m.fs.SetLkw(nil, d.flockRequest(kind)))
}
func (d *descriptor) tryFlock(kind uint32) error {
	return errorOf(d.m.fs.SetLk(nil, d.flockRequest(kind)))
}

func (d *descriptor) lockRange(l fuse.FileLock) error {
	return errorOf(d.m.fs.SetLk(nil, d.lockRequest(l)))
}

// requireLocks checks the fcntl locks of other owners. want has 'r', 'w' or '-' for each byte.
func (d *descriptor) requireLocks(want string) {
	d.m.t.Helper()
	letters := map[uint32]string{readLock: "r", writeLock: "w", noLock: "-"}
	var got string
	for offset := range uint64(len(want)) {
		var out fuse.LkOut
		probe := d.lockRequest(fuse.FileLock{Typ: writeLock, Start: offset, End: offset})
		require.NoError(d.m.t, errorOf(d.m.fs.GetLk(nil, probe, &out)))
		got += letters[out.Lk.Typ]
	}
	require.Equal(d.m.t, want, got)
}

func (m *mount) openLockFile(name string) *descriptor { return m.mustOpen(name, updating|os.O_CREATE) }

func (m *mount) locked(name string) *descriptor {
	m.t.Helper()
	d := m.openLockFile(name)
	require.NoError(m.t, d.tryFlock(writeLock))
	return d
}

func TestFlockConflicts(t *testing.T) {
	withFakeClock(t, func(t *testing.T) {
		s := replicated(t)
		m := s.mount()
		for where, rivalHost := range map[string]*mount{"on one host": m, "between hosts": s.mount()} {
			for _, test := range []struct {
				name         string
				held, wanted uint32
				err          error
			}{
				{name: "two readers", held: readLock, wanted: readLock},
				{name: "writer after reader", held: readLock, wanted: writeLock, err: syscall.EAGAIN},
				{name: "reader after writer", held: writeLock, wanted: readLock, err: syscall.EAGAIN},
				{name: "two writers", held: writeLock, wanted: writeLock, err: syscall.EAGAIN},
			} {
				name := test.name + " " + where
				first := m.openLockFile(name)
				rival := rivalHost.openLockFile(name)
				require.NoError(t, first.tryFlock(test.held), name)
				require.ErrorIs(t, rival.tryFlock(test.wanted), test.err, name)
				require.NoError(t, first.close(), name)
				require.NoError(t, rival.tryFlock(writeLock), name)
				require.NoError(t, rival.close(), name)
			}
		}
		m.requireNothingOpen()
	})
}

func TestDirectLocksCoverOtherMountsUnlessLocal(t *testing.T) {
	s := startBucket(t).direct()
	for otherHost, localLocks := range map[string]bool{"w": false, "-": true} {
		name := "f" + otherHost
		m := s.mount(func(cfg *Config) { cfg.LocalLocks = localLocks })
		require.NoError(t, m.openLockFile(name).lockRange(fuse.FileLock{Typ: writeLock, End: lastByte}))
		m.openLockFile(name).requireLocks("w")
		s.mount().openLockFile(name).requireLocks(otherHost)
	}
}

func TestRangeLocksCoverTheFileBetweenHosts(t *testing.T) {
	s := replicated(t)
	m := s.mount()
	owner := m.openLockFile("f")
	sameHost := m.openLockFile("f")
	otherHost := s.mount().openLockFile("f")
	for _, step := range []struct {
		lock                fuse.FileLock
		sameHost, otherHost string
	}{
		{lock: fuse.FileLock{Typ: readLock, Start: 1, End: 5}, sameHost: "-rrrrr-", otherHost: "rrrrrrr"},
		{lock: fuse.FileLock{Typ: writeLock, Start: 2, End: 4}, sameHost: "-rwwwr-", otherHost: "wwwwwww"},
		{lock: fuse.FileLock{Typ: noLock, Start: 3, End: 3}, sameHost: "-rw-wr-", otherHost: "wwwwwww"},
		{lock: fuse.FileLock{Typ: readLock, Start: 0, End: 4}, sameHost: "rrrrrr-", otherHost: "rrrrrrr"},
	} {
		require.NoError(t, owner.lockRange(step.lock))
		sameHost.requireLocks(step.sameHost)
		otherHost.requireLocks(step.otherHost)
	}
	require.NoError(t, owner.flush())
	sameHost.requireLocks("-------")
	otherHost.requireLocks("-------")
}

func TestFailedLockCallChangesNoLock(t *testing.T) {
	b := startBucket(t)
	b.Put("dir/guarded", nil)
	s := b.writeBack()
	s.put(contents{"f": "", "other": ""})
	m := s.mount(withMaxAge(time.Hour))
	owner := m.openLockFile("f")
	sameHost := m.openLockFile("f")
	otherHost := s.mount().openLockFile("f")
	require.NoError(t, owner.lockRange(fuse.FileLock{Typ: readLock, Start: 0, End: 1}))
	m.mustLookup("dir")

	// After another host has held a lock, a new one checks the known names, which the bucket now prevents.
	require.NoError(t, s.mount().locked("other").close())
	b.server.SetFaults(s3test.Faults{Failure: s3test.NotImplemented})
	require.ErrorIs(t, owner.lockRange(fuse.FileLock{Typ: writeLock, Start: 1, End: 2}), syscall.EIO)
	sameHost.requireLocks("rr-")
	otherHost.requireLocks("rrr")
}

func TestLockShowsWhatThePreviousOwnerWrote(t *testing.T) {
	withFakeClock(t, func(t *testing.T) {
		s := replicated(t)
		s.put(contents{"lock": "old", "guarded": "old", "unfinished": "old"})
		next := s.mount(withMaxAge(time.Hour))
		next.walk() // The kernel now has all names.
		waiter := next.openLockFile("lock")

		previous := s.mount()
		owner := previous.locked("lock")
		require.NoError(t, owner.write("new"))
		require.NoError(t, previous.writeFile("guarded", replacing, "new"))
		previous.startWriting("log", appending, "new")
		previous.startWriting("unfinished", replacing, "new")
		require.NoError(t, owner.flock(noLock))
		require.Equal(t, contents{"lock": "new", "guarded": "new", "log": "new", "unfinished": "old"}, s.all())

		require.NoError(t, waiter.flock(readLock))
		require.Equal(t, "new", waiter.mustRead())
		require.Equal(t, invalidated{names: []string{"guarded"}, pagesFrom: []int64{0}}, next.notified.take())
	})
}

func TestDirectLockShowsWhatThePreviousOwnerWrote(t *testing.T) {
	for name, test := range map[string]struct {
		cannotExpire bool
		otherFiles   int // that are open
	}{
		"new kernel": {},
		"old kernel": {cannotExpire: true},
		"many files": {otherFiles: minListedFiles},
	} {
		t.Run(name, func(t *testing.T) {
			s := startBucket(t).direct()
			s.put(contents{"lock": "", "guarded": "old", "grown": "old"})
			next := s.mount(withMaxAge(time.Hour))
			next.notified.cannotExpire = test.cannotExpire
			next.mustLookup("guarded")
			for i := range test.otherFiles {
				s.put(contents{fmt.Sprint(i): ""})
				next.mustOpen(fmt.Sprint(i), reading)
			}
			grown := next.mustOpen("grown", reading)
			require.Equal(t, "old", grown.mustRead())
			s.put(contents{"guarded": "new", "grown": "older"})

			next.locked("lock")
			got := next.notified.take()
			require.Equal(t, test.cannotExpire, slices.Contains(got.names, "guarded"))
			require.Equal(t, !test.cannotExpire, slices.Contains(got.expired, "guarded"))
			require.Equal(t, "older", grown.mustRead())
		})
	}
}

func TestRequestsGrowInProportionToDirectLocks(t *testing.T) {
	// The limit covers the lookup and the open too, and leaves room for renewals on a slow machine.
	const files, requestsPerFile = 50, 20
	for _, opensFirst := range []bool{false, true} {
		b := startBucket(t)
		m := b.direct().mount(withMaxAge(time.Hour))
		var unlocked []*descriptor
		for i := range files {
			name := fmt.Sprint(i)
			b.Put(name, nil)
			if d := m.mustOpen(name, reading); opensFirst {
				unlocked = append(unlocked, d)
			} else {
				require.NoError(t, d.flock(readLock))
			}
		}
		for _, d := range unlocked {
			require.NoError(t, d.flock(readLock))
		}
		t.Logf("%d requests", b.server.Counts().Requests())
		require.Less(t, b.server.Counts().Requests(), int64(files*requestsPerFile))
	}
}

func TestLockShowsThatItsFileWasRemoved(t *testing.T) {
	s := replicated(t)
	s.put(contents{"lock": ""})
	f := s.mount().openLockFile("lock")
	s.delete("lock")
	require.NoError(t, f.flock(writeLock))
	got, err := f.stat()
	require.NoError(t, err)
	require.Zero(t, got.Nlink)
	require.ErrorIs(t, f.write("would be lost"), syscall.ESTALE)
}

func TestLockFollowsARename(t *testing.T) {
	withFakeClock(t, func(t *testing.T) {
		s := replicated(t)
		s.put(contents{"dir/f": ""})
		m := s.mount()
		rival := s.mount()
		m.locked("dir/f")
		rival.locked("taken")
		require.ErrorIs(t, m.rename("dir/f", "taken"), syscall.EBUSY)
		require.ErrorIs(t, rival.openLockFile("dir/f").tryFlock(readLock), syscall.EAGAIN)

		require.NoError(t, m.rename("dir", "moved"))
		require.ErrorIs(t, rival.openLockFile("moved/f").tryFlock(readLock), syscall.EAGAIN)
		require.NoError(t, rival.mkdir("dir"))
		rival.locked("dir/f")
	})
}

func TestWaiterThatHasLeftGetsNoLock(t *testing.T) {
	withFakeClock(t, func(t *testing.T) {
		s := replicated(t)
		owner := s.mount().locked("lock")
		waiter := s.mount().openLockFile("lock")
		signal := make(chan struct{})
		time.AfterFunc(time.Second, func() { close(signal) })
		require.Equal(t, fuse.EINTR, waiter.m.fs.SetLkw(signal, waiter.flockRequest(writeLock)))

		// The request of a killed program keeps running after its file is closed.
		result := make(chan error)
		go func() { result <- waiter.flock(writeLock) }()
		time.Sleep(time.Second)
		require.NoError(t, waiter.close())
		require.NoError(t, owner.flock(noLock))
		require.NoError(t, <-result)
		require.NoError(t, owner.tryFlock(writeLock))
	})
}

func TestHostThatIsCutOffLosesItsLocks(t *testing.T) {
	withFakeClock(t, func(t *testing.T) {
		s := replicated(t)
		s.put(contents{"lock": "", "replaced": "old", "edited": "old"})
		m := s.mount()
		owner := m.locked("lock")
		replaced := m.startWriting("replaced", replacing, "stale")
		edited := m.startWriting("edited", updating, "stale")
		rival := s.mount().openLockFile("lock")
		time.Sleep(3 * lockTTL)
		require.ErrorIs(t, rival.tryFlock(writeLock), syscall.EAGAIN, "the lock is renewed")

		m.link.cut()
		require.NoError(t, rival.flock(writeLock))
		m.link.restore()
		require.ErrorIs(t, replaced.close(), syscall.EIO)
		require.ErrorIs(t, m.remove("replaced"), syscall.EIO)
		require.ErrorIs(t, owner.flock(noLock), syscall.EIO)
		require.ErrorIs(t, edited.close(), syscall.EIO, "the change was made under the lost lock")
		for _, name := range []string{"replaced", "edited"} {
			require.Regexp(t, `close" key=`+name+` .*lock lost.*its own mount.* lock \(process`, m.log.String())
		}
		require.NoError(t, m.writeFile("later", replacing, "new"))
		require.Equal(t, contents{"lock": "", "replaced": "old", "edited": "old", "later": "new"}, s.all())
	})
}

func TestLimitOfLockedFiles(t *testing.T) {
	m := replicated(t).mount()
	m.state.LockedHandles = make([]uint64, 1)
	m.restart()
	first := m.locked("first")
	second := m.openLockFile("second")
	require.ErrorIs(t, second.flock(writeLock), syscall.ENOLCK)
	require.NoError(t, first.flock(readLock), "a file that has a lock may change it")
	require.NoError(t, first.close())
	require.NoError(t, second.flock(writeLock))
}
