package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/dustin/go-humanize"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/internal/base/parse"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
)

const (
	maxDefaultDisk = 100 << 30
	// startBytes is the free space that a node needs to start, mostly for its logs.
	startBytes = 64 << 20
	// minChunkBytes is the space for chunks that a node has even if metadata uses up the budget.
	minChunkBytes = 4 << 20
	// balanceInterval is the time between a node's looks at the others.
	balanceInterval = time.Second
)

// sizeFrom returns the size in a variable, or zero if that is not set.
func sizeFrom(variable string) (uint64, error) {
	size, err := parse.Env(variable, parse.Size)
	if err != nil {
		return 0, fmt.Errorf("%w: %w", kvd.ErrInvalid, err)
	}
	if size == 0 && os.Getenv(variable) != "" {
		return 0, fmt.Errorf("%w: %s is 0: expected a size such as 4GiB", kvd.ErrInvalid, variable)
	}
	return size, nil
}

// A diskShare is a node's part of the disk budget, which covers all files in local.Root. Those are chunks, which can be
// fetched again, and metadata: listings, tags and logs.
//
// The nodes do not communicate. Each looks at the directories of the others. Of the space that the metadata leaves, it
// takes what the running ones do not use, but at least an equal share. While the total exceeds the budget, it deletes
// the chunks of the stopped ones. It deletes their metadata only if space is short and metadata takes half of it, and
// never if they may have tags.
type diskShare struct {
	dir    *localcache.Dir // the node's own, which it has locked
	budget uint64
	limit  atomic.Uint64
}

// newDiskShare returns the share of the node in dir. It makes room for the node to start, or fails.
func newDiskShare(dir *localcache.Dir) (*diskShare, error) {
	chosen, err := sizeFrom(localcache.SizeVariable)
	if err != nil {
		return nil, err
	}
	volume, err := vfs.Default.GetDiskUsage(dir.Entry(""))
	if err != nil {
		return nil, fmt.Errorf("measure %s: %w; %s", dir.Path, err, localcache.DirRemedy)
	}
	s := &diskShare{dir: dir, budget: cmp.Or(chosen, min(volume.TotalBytes/4, maxDefaultDisk))}
	s.balance()
	if err := s.makeRoom(); err != nil {
		return nil, fmt.Errorf("%w; free some space, or %s", err, localcache.DirRemedy)
	}
	return s, nil
}

// makeRoom evicts cached bytes, the node's own last, until the node has the space to start.
func (s *diskShare) makeRoom() error {
	for _, other := range s.others() {
		if checkSpace(s.dir) == nil {
			return nil
		}
		other.evict(deleteChunks)
	}
	if checkSpace(s.dir) == nil {
		return nil
	}
	_ = os.RemoveAll(s.dir.Entry(chunksName)) // the check reports what matters
	return checkSpace(s.dir)
}

// checkSpace returns an error unless startBytes can be written to dir. A node on a full disk would not fail, but
// wait for space.
func checkSpace(dir *localcache.Dir) error {
	volume, err := vfs.Default.GetDiskUsage(dir.Entry(""))
	if err == nil && volume.AvailBytes < startBytes {
		err = syscall.ENOSPC
	}
	if err == nil {
		err = reserve(dir.Entry("probe")) // the volume's free space does not reflect a quota
	}
	if isFull(err) {
		return fmt.Errorf("%s has less than %s of free space", dir.Path, humanize.IBytes(startBytes))
	}
	return nil // starting the node reports other errors
}

func reserve(path string) error {
	file, err := fsutil.Private.Create(path, vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}
	return errors.Join(file.Preallocate(0, startBytes), file.Close(), os.Remove(path))
}

func isFull(err error) bool { return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) }

// run keeps the share up to date until ctx is done.
func (s *diskShare) run(ctx context.Context) {
	for pause := balanceInterval; syncutil.Sleep(ctx, pause); {
		start := time.Now()
		s.balance()
		pause = max(balanceInterval, 50*time.Since(start)) // the directory may be large, or on a slow file system
	}
}

func (s *diskShare) balance() {
	others := s.others()
	own := measure(s.dir.Entry(""))
	chunks := own.chunks
	metadata := own.metadata + Size(localcache.LogDir(filepath.Dir(s.dir.Path)))
	running := uint64(1)
	var taken uint64 // by the chunks of the others that are running
	for _, other := range others {
		chunks += other.chunks
		metadata += other.metadata
		if other.running {
			running++
			taken += other.chunks
		}
	}
	for _, other := range others {
		if chunks+metadata > s.budget && other.chunks > 0 && other.evict(deleteChunks) {
			chunks -= other.chunks
		}
	}
	for _, other := range others {
		nearlyFull := chunks+metadata > s.budget-s.budget/4
		if nearlyFull && metadata > s.budget/2 && other.evict(removeUntagged) {
			metadata -= other.metadata
		}
	}
	// The margin is for the metadata that is written before the next look.
	margin := s.budget / 64
	space := s.budget - min(metadata+margin, s.budget)
	s.limit.Store(max(space-min(taken, space), space/running, minChunkBytes))
}

// otherNodes returns the paths of the nodes' directories beside dir.
func otherNodes(dir *localcache.Dir) []string {
	all := localcache.Entries(filepath.Dir(dir.Path), localcache.CachePrefix)
	return slices.DeleteFunc(all, func(path string) bool { return path == dir.Path })
}

// diskUsage is the size of a node's directory, in bytes.
type diskUsage struct{ chunks, metadata uint64 }

func measure(dir string) (u diskUsage) {
	for _, path := range localcache.Entries(dir, "") {
		if filepath.Base(path) == chunksName {
			u.chunks = Size(path)
		} else {
			u.metadata += Size(path)
		}
	}
	return u
}

// A neighbor is the directory of another node.
type neighbor struct {
	diskUsage
	path    string
	running bool
	used    time.Time // when its node last started or wrote its record
}

// others returns the directories of the other nodes, the least recently used first.
func (s *diskShare) others() []neighbor {
	var others []neighbor
	for _, path := range otherNodes(s.dir) {
		if info, err := os.Stat(path); err == nil {
			others = append(others, neighbor{measure(path), path, localcache.IsRunning(path), info.ModTime()})
		}
	}
	slices.SortFunc(others, func(a, b neighbor) int { return a.used.Compare(b.used) })
	return others
}

// evict calls remove with the locked directory, unless its node is running, and reports whether that has succeeded.
func (n neighbor) evict(remove func(*localcache.Dir) error) bool {
	if n.running {
		return false
	}
	dir, err := localcache.OpenDir(n.path)
	if err != nil {
		return false
	}
	defer func() { _ = dir.Close() }()
	return dir.TryLock() == nil && remove(dir) == nil
}

// removeUntagged removes the directory of a stopped node, unless that may have tags.
func removeUntagged(dir *localcache.Dir) error {
	record, err := localcache.ReadRecord(dir.Entry(""))
	if err != nil || !record.Untagged {
		return errMayHaveTags
	}
	return dir.Remove()
}

var errMayHaveTags = errors.New("the cache may have tags")

// deleteChunks deletes the cached bytes of a stopped node, which keeps its tags.
func deleteChunks(dir *localcache.Dir) error {
	if err := os.RemoveAll(dir.Entry(chunksName)); err != nil {
		return err
	}
	if record, err := localcache.ReadRecord(dir.Entry("")); err == nil {
		for i := range record.Cached {
			record.Cached[i].DiskBytes = 0
		}
		_ = writeRecord(dir, record) // only kvd status shows the sizes
	}
	return nil
}

// Size returns the disk space in bytes of the files under a path, as far as they can be read.
func Size(path string) (bytes uint64) {
	const blockSize = 512
	_ = filepath.WalkDir(path, func(_ string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return nil
		}
		if info, err := entry.Info(); err == nil {
			bytes += uint64(info.Sys().(*syscall.Stat_t).Blocks) * blockSize
		}
		return nil
	})
	return bytes
}
