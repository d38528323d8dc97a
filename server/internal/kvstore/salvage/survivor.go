package salvage

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cockroachdb/pebble/v2/vfs"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
	"github.com/kvd-io/kvd/server/internal/kvstore/migrate"
	"github.com/kvd-io/kvd/storage/engine"
)

// batchBytes bounds the data that is held in memory while copying.
const batchBytes = 16 << 20

// survivor is one surviving data directory, opened for recovery.
type survivor struct {
	path    string
	id      *datadir.Identity
	engine  *engine.Engine
	damaged bool // the Raft logs may lack entries that the node acknowledged
}

// survivors holds the open data directories of one cluster.
type survivors struct {
	all     []*survivor
	cleanup []func() error
}

func (s *survivors) close() {
	for _, f := range slices.Backward(s.cleanup) {
		_ = f() // errors do not matter, because only scratch copies were modified
	}
}

// open locks dirs and opens all usable data in them, including damaged data that a node has
// quarantined.
func (s *survivors) open(dirs []string, report *Report) error {
	for _, path := range dirs {
		if _, err := os.ReadDir(path); err != nil {
			return fmt.Errorf("%w: %w", datadir.ErrInvalid, err)
		}
		// Lock the data directory, and fail if another process is using it. Continue without the
		// lock after any other error, because a failing disk is often mounted read-only, and its
		// data can still be recovered.
		if dir, err := datadir.Open(path); errors.Is(err, datadir.ErrLocked) {
			return err
		} else if err == nil {
			s.cleanup = append(s.cleanup, dir.Close)
		}
		all, err := datadir.WithQuarantined(path)
		if err != nil {
			return err
		}
		for _, data := range all {
			switch err := s.add(data, report); {
			case errors.Is(err, errNoData) && hasPieces(data):
			case errors.Is(err, errNoData), errors.Is(err, datadir.ErrDamaged), errors.Is(err, engine.ErrCorrupt):
				report.note("%s: skipped: %v", data, err)
			case err != nil:
				return fmt.Errorf("read %s: %w", data, err)
			}
		}
	}
	if len(s.all) == 0 {
		return fmt.Errorf("%w: nothing to recover: %s", datadir.ErrInvalid, strings.Join(report.Notes, "; "))
	}
	return nil
}

var errNoData = errors.New("the directory contains no data")

// isDamage reports whether recovery may go on without the data whose read has failed with err. After
// any other error it stops, because another attempt may recover more.
func isDamage(err error) bool { return errors.Is(err, engine.ErrCorrupt) || fsutil.IsDamage(err) }

// add opens the data directory at path and adds it to the survivors. It works on a scratch clone,
// because opening the storage engine modifies its files.
func (s *survivors) add(path string, report *Report) error {
	id, err := datadir.ReadIdentity(path)
	if id == nil {
		return cmp.Or(err, errNoData)
	}
	cluster := id.Spec.GetClusterId()
	if len(s.all) > 0 && s.all[0].id.Spec.GetClusterId() != cluster {
		return fmt.Errorf(
			"%w: the directory belongs to cluster %s, but %s belongs to a different cluster; recover one cluster at a time",
			datadir.ErrInvalid, cluster, s.all[0].path)
	}
	report.note("%s: node %d of cluster %s", path, id.NodeID, cluster)
	scratch, err := os.MkdirTemp("", "kvd-recover-")
	if err != nil {
		return fmt.Errorf("create a scratch directory: %w; set TMPDIR to a writable directory", err)
	}
	s.cleanup = append(s.cleanup, func() error { return os.RemoveAll(scratch) })
	if err := cloneDir(path, scratch); err != nil {
		return err
	}
	cfg := engineConfig(scratch)
	e, err := engine.Open(cfg)
	if errors.Is(err, engine.ErrCorrupt) {
		report.note("%s: %s", path, strings.ReplaceAll(err.Error(), scratch, path))
		cfg.Salvage = true
		e, err = engine.Open(cfg)
	}
	if err != nil {
		return err
	}
	s.cleanup = append(s.cleanup, e.Close)
	// Damage is left in place here. It is reported for each group when the replicas are read.
	if err := migrate.Salvage(e, path, id.Spec.GetShards()); err != nil {
		return err
	}
	s.all = append(s.all, &survivor{path: path, id: id, engine: e, damaged: cfg.Salvage || datadir.KnownDamaged(path)})
	return nil
}

// cloneDir makes a scratch clone of a data directory. It creates symbolic links to SSTables and
// value log segments instead of copying them, because they are immutable and hold nearly all of the
// data.
func cloneDir(from, to string) error {
	from, err := filepath.Abs(from)
	for _, root := range datadir.NodeFiles {
		err = cmp.Or(err, fs.WalkDir(os.DirFS(from), root, func(name string, entry fs.DirEntry, err error) error {
			switch src, dst := filepath.Join(from, name), filepath.Join(to, name); {
			case errors.Is(err, fs.ErrNotExist):
				return nil
			case err != nil:
				return err
			case entry.IsDir():
				return os.Mkdir(dst, 0o700)
			case root == "values" || filepath.Ext(name) == ".sst":
				return os.Symlink(src, dst)
			default:
				return vfs.Copy(fsutil.Private, src, dst)
			}
		}))
	}
	return err
}

// replica is one node's replica of a Raft group: its applied state and the log entries that follow
// it.
type replica struct {
	*survivor
	group          uint64
	meta           engine.Meta
	last, lastTerm uint64
	reconfiguring  bool // the voters may have changed since meta was written
	corrupt        bool // part of the state is unreadable
}

// replicas returns the initialized replicas of a group.
func (s *survivors) replicas(group uint32, report *Report) (all []*replica, _ error) {
	for _, src := range s.all {
		r := &replica{survivor: src, group: uint64(group)}
		switch err := r.load(); {
		case isDamage(err), errors.Is(err, errIncompleteLog), errors.Is(err, engine.ErrCompacted):
			report.note("%s: failed to load the replica of shard %d: %v", src.path, group, err)
			src.damaged = true
		case err != nil:
			return nil, fmt.Errorf("load shard %d from %s: %w", group, src.path, err)
		}
		if r.meta.Applied > 0 {
			all = append(all, r)
		}
	}
	return all, nil
}

var errIncompleteLog = errors.New("the replica's Raft log is incomplete")

// load reads the replica's metadata and finds the last index and term of its Raft log. After an
// error, r describes the part of the log that is readable.
func (r *replica) load() (err error) {
	if r.meta, err = r.engine.Group(r.group).Meta(); err != nil || r.meta.Applied == 0 {
		return err
	}
	r.last = r.meta.Applied
	r.lastTerm = r.meta.AppliedTerm
	r.reconfiguring = len(r.meta.Conf.GetVotersOutgoing()) > 0
	log, err := r.engine.OpenLog(r.group)
	if log.Hard == nil || log.Hard.GetCommit() > max(log.Last, r.last) {
		err = cmp.Or(err, errIncompleteLog)
	}
	if err != nil || log.Last <= r.last {
		return err
	}
	// Compare the term of the last applied entry with the log's term at that index. If they differ,
	// a snapshot has superseded the log, so ignore the log.
	if term, err := r.engine.LogTerm(r.group, r.last); err != nil || term != r.lastTerm {
		return err
	}
	for r.last < log.Last {
		entries, err := r.engine.LogEntries(r.group, r.last+1, r.last+2, batchBytes)
		if err != nil {
			return err
		}
		r.last = entries[0].GetIndex()
		r.lastTerm = entries[0].GetTerm()
		r.reconfiguring = r.reconfiguring || entries[0].GetType() != raftpb.EntryNormal
	}
	return nil
}

// items calls f for every key-value pair in the replica's applied state and verifies the checksums.
func (r *replica) items(f func(key, value []byte) error) error {
	snapshot, err := r.engine.Group(r.group).OpenSnapshot()
	if err != nil {
		return err
	}
	return cmp.Or(snapshot.Items(f), snapshot.Close())
}
