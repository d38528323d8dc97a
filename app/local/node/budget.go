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
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/dustin/go-humanize"

	"github.com/kvd-io/kvd/app/local"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/syncutil"
)

const (
	maxDefaultDisk = 100 << 30
	// startBytes is the free space that a node needs to start, mostly for its logs.
	startBytes = 64 << 20
	// balanceInterval is the time between a node's looks at the others.
	balanceInterval = 5 * time.Second
	// writerRetention is how long the directory of a writer that has ended is kept for the next job.
	writerRetention = 24 * time.Hour
)

// sizeFrom returns the size in a variable, or zero if that is not set.
func sizeFrom(variable string) (uint64, error) {
	text := os.Getenv(variable)
	if text == "" {
		return 0, nil
	}
	size, err := humanize.ParseBytes(text)
	if err != nil || size == 0 {
		return 0, fmt.Errorf("%w: %s is %q: expected a size such as 4GiB", client.ErrInvalid, variable, text)
	}
	return size, nil
}

// A diskShare is a node's part of the disk budget, which covers the cached bytes of all nodes in local.Root.
//
// The nodes do not communicate. Each looks at the directories of the others, takes what the running ones leave but
// at least an equal share, and evicts the stopped ones if the total exceeds the budget.
type diskShare struct {
	dir    *local.Dir // the node's own, which it has locked
	budget uint64
	limit  atomic.Uint64
}

// newDiskShare returns the share of the node in dir. It makes room for the node to start, or fails.
func newDiskShare(dir *local.Dir) (*diskShare, error) {
	chosen, err := sizeFrom(local.SizeVariable)
	if err != nil {
		return nil, err
	}
	volume, err := vfs.Default.GetDiskUsage(dir.Entry(""))
	if err != nil {
		return nil, fmt.Errorf("measure %s: %w; %s", dir.Path, err, local.DirRemedy)
	}
	s := &diskShare{dir: dir, budget: cmp.Or(chosen, min(volume.TotalBytes/4, maxDefaultDisk))}
	s.balance()
	if err := s.makeRoom(); err != nil {
		return nil, fmt.Errorf("%w; free some space, or %s", err, local.DirRemedy)
	}
	return s, nil
}

// makeRoom evicts cached bytes, the node's own last, until the node has the space to start.
func (s *diskShare) makeRoom() error {
	for _, other := range s.others() {
		if checkSpace(s.dir) == nil {
			return nil
		}
		other.evict()
	}
	if checkSpace(s.dir) == nil {
		return nil
	}
	_ = os.RemoveAll(s.dir.Entry(chunksName)) // the check reports what matters
	return checkSpace(s.dir)
}

// checkSpace returns an error unless startBytes can be written to dir. A node on a full disk would not fail, but
// wait for space.
func checkSpace(dir *local.Dir) error {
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
	file, err := vfs.Default.Create(path, vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}
	return errors.Join(file.Preallocate(0, startBytes), file.Close(), os.Remove(path))
}

func isFull(err error) bool { return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) }

// run keeps the share up to date until ctx is done.
func (s *diskShare) run(ctx context.Context) {
	for syncutil.Sleep(ctx, balanceInterval) {
		s.balance()
	}
}

func (s *diskShare) balance() {
	others := s.others()
	total := Size(s.dir.Entry(chunksName))
	for _, other := range others {
		total += other.bytes
	}
	running := uint64(1)
	var runningBytes uint64
	for _, other := range others {
		expired := isWriter(other.path) && time.Since(other.used) > writerRetention
		switch {
		case local.IsLocked(other.path):
			running++
			runningBytes += other.bytes
		case total > s.budget || expired:
			other.evict()
			total -= other.bytes
		}
	}
	s.limit.Store(max(s.budget-min(runningBytes, s.budget), s.budget/running))
}

// otherNodes returns the paths of the nodes' directories beside dir.
func otherNodes(dir *local.Dir) []string {
	root := filepath.Dir(dir.Path)
	all := slices.Concat(local.Entries(root, local.CachePrefix), local.Entries(root, local.WriterPrefix))
	return slices.DeleteFunc(all, func(path string) bool { return path == dir.Path })
}

// A neighbor is the directory of another node.
type neighbor struct {
	path  string
	bytes uint64    // cached
	used  time.Time // when its node last started or wrote its record
}

// others returns the directories of the other nodes, the least recently used first.
func (s *diskShare) others() []neighbor {
	var others []neighbor
	for _, path := range otherNodes(s.dir) {
		if info, err := os.Stat(path); err == nil {
			others = append(others, neighbor{path: path, bytes: Size(filepath.Join(path, chunksName)), used: info.ModTime()})
		}
	}
	slices.SortFunc(others, func(a, b neighbor) int { return a.used.Compare(b.used) })
	return others
}

func isWriter(path string) bool { return strings.HasPrefix(filepath.Base(path), local.WriterPrefix) }

// evict deletes the cached bytes of a node, unless it is running. A cache keeps its tags.
func (n neighbor) evict() {
	dir, err := local.OpenDir(n.path)
	if err != nil {
		return
	}
	defer func() { _ = dir.Close() }()
	if dir.TryLock() != nil {
		return
	}
	// What cannot be deleted now is tried again later.
	if isWriter(n.path) {
		_ = dir.Remove()
		return
	}
	_ = os.RemoveAll(dir.Entry(chunksName))
	if record, err := local.ReadRecord(dir.Entry("")); err == nil && n.bytes > 0 {
		for i := range record.Cached {
			record.Cached[i].DiskBytes = 0
		}
		_ = writeRecord(dir, record)
	}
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
