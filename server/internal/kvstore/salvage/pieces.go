package salvage

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"

	"github.com/cockroachdb/pebble/v2/vfs"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/piece"
)

// stepsPerEntry limits the size of the Raft log entries that assign the recovered pieces to the new
// node.
const stepsPerEntry = 256

// A LostValue is an acknowledged write that had not reached the origin, and part of whose data is
// in none of the surviving directories.
type LostValue struct {
	Namespace string
	Key       string
}

// A copyFile is an intact copy in a surviving directory.
type copyFile struct {
	piece.File
	path string
}

// pieceImport is the plan for bringing pieces into the new cluster: the copies to install on the
// new node, and the log entries that update the pieces' records.
type pieceImport struct {
	found map[piece.ID]copyFile

	files    []copyFile
	commands map[uint32][]*kvdv1.Command // by shard
}

// findCopies returns a cluster's intact copies in dirs, which are data directories or write
// directories.
func findCopies(ctx context.Context, dirs []string, clusterID string, report *Report) (map[piece.ID]copyFile, error) {
	found := map[piece.ID]copyFile{}
	for _, parent := range dirs {
		dir := piece.Dir(parent, clusterID)
		intact, damaged, err := verifyCopies(ctx, dir)
		if err != nil {
			return nil, fmt.Errorf("read the pieces in %s: %w", dir, err)
		}
		for _, f := range intact {
			found[f.ID] = copyFile{f, filepath.Join(dir, f.Name())}
		}
		if len(intact)+damaged > 0 {
			report.note("%s: %d intact and %d damaged copies of pieces", parent, len(intact), damaged)
		}
	}
	return found, nil
}

// verifyCopies checks the sealed copies in dir, and returns the intact ones and the number of
// damaged ones. It ignores unsealed copies, because no acknowledged write depends on them.
func verifyCopies(ctx context.Context, dir string) (intact []piece.File, damaged int, err error) {
	files, err := piece.List(fsutil.Private, dir)
	if err != nil || len(files) == 0 {
		return nil, 0, err
	}
	store := piece.Open(piece.Config{
		Dirs:   []string{dir},
		FS:     unsyncedFS{fsutil.Private},
		Logger: slog.New(slog.DiscardHandler),
	})
	defer store.Close()
	if _, err := store.Scrub(ctx, nil); err != nil {
		return nil, 0, err
	}
	for _, f := range files {
		if !f.Sealed() {
			continue
		}
		switch err := store.Confirm(ctx, f.ID, f.Contents); {
		case err == nil:
			intact = append(intact, f)
		case piece.IsLost(err):
			damaged++
		default:
			return nil, 0, err
		}
	}
	return intact, damaged, ctx.Err()
}

// unsyncedFS does not sync directories, which fails on a file system that errors have made
// read-only.
type unsyncedFS struct{ vfs.FS }

func (fs unsyncedFS) OpenDir(name string) (vfs.File, error) {
	dir, err := fs.FS.OpenDir(name)
	return unsyncedDir{dir}, err
}

type unsyncedDir struct{ vfs.File }

func (unsyncedDir) Sync() error { return nil }

// hasPieces reports whether a directory has any cluster's pieces.
func hasPieces(dir string) bool {
	_, err := os.Stat(piece.Dir(dir, ""))
	return err == nil
}

// planPieces chooses one surviving copy of each piece to give to the new node. It adds the values
// that lack a piece to the report.
func planPieces(ctx context.Context, dirs []string, chosen []*replica, report *Report) (*pieceImport, error) {
	found, err := findCopies(ctx, dirs, chosen[0].id.Spec.GetClusterId(), report)
	if err != nil {
		return nil, err
	}
	p := &pieceImport{found: found, commands: map[uint32][]*kvdv1.Command{}}
	var replays replayer
	defer replays.close()
	for _, r := range chosen[1:] {
		if r == nil {
			continue
		}
		relevant, err := r.mayHavePieces()
		if err == nil && relevant {
			err = replays.replay(r, func(shard *fsm.Shard) error { return p.addShard(r, shard, chosen[0], report) })
		}
		if err != nil {
			report.note("%s: failed to check the pieces of shard %d: %v", r.path, r.group, err)
			p.addUnchecked(uint32(r.group))
		}
	}
	return p, ctx.Err()
}

// addShard plans the import of one shard's pieces. It assigns one intact copy of each piece to the
// new node, and adds the writes that cannot be uploaded to the origin for lack of a piece to the
// report. No other copy may stay recorded as being on disk: the new cluster reuses node IDs, so the
// record would name a node that lacks the file.
func (p *pieceImport) addShard(r *replica, shard *fsm.Shard, metaGroup *replica, report *Report) error {
	var steps []*kvdv1.PieceOp_Step
	var files []copyFile
	// missing holds the pieces of which no intact copy survives. Its keys identify a piece rather
	// than one copy, so their Copy field is zero.
	missing := map[piece.ID]bool{}
	var affected []uint32 // IDs of the namespaces that have missing pieces
	err := shard.ScanPieces(func(record *kvdv1.Piece) bool {
		if !fsm.Sealed(record) {
			return true
		}
		update := &kvdv1.PieceOp_Update{BlobId: record.GetBlobId(), FirstChunk: record.GetFirstChunk()}
		f, ok := p.copyOf(record)
		for _, c := range record.GetCopies() {
			kept := ok && c.GetId() == f.Copy
			update.Set = append(update.Set, &kvdv1.PieceCopy{Id: c.GetId(), NodeId: nodeID, Synced: kept})
			if ok && !kept {
				update.Drop = append(update.Drop, c.GetId())
			}
		}
		steps = append(steps, &kvdv1.PieceOp_Step{Change: &kvdv1.PieceOp_Step_Update{Update: update}})
		if ok {
			files = append(files, f)
		} else {
			missing[idOf(record, 0)] = true
			affected = append(affected, record.GetNamespaceId())
		}
		return true
	})
	if err != nil {
		return err
	}
	slices.Sort(affected)
	for _, namespace := range slices.Compact(affected) {
		keys, err := lostKeys(shard, namespace, missing)
		if err != nil {
			return err
		}
		name := metaGroup.namespaceName(namespace)
		for _, key := range keys {
			report.LostValues = append(report.LostValues, LostValue{Namespace: name, Key: key})
		}
	}
	p.files = append(p.files, files...)
	for batch := range slices.Chunk(steps, stepsPerEntry) {
		op := &kvdv1.PieceOp{Term: r.lastTerm, Steps: batch}
		cmd := &kvdv1.Command{Op: &kvdv1.Command_Piece{Piece: op}}
		p.commands[shard.Number] = append(p.commands[shard.Number], cmd)
	}
	return nil
}

// addUnchecked plans to import every surviving copy that belongs to the given shard. It is for a
// shard whose records of pieces could not be read, so that it is unknown which copies are needed.
// The shard's new leader will register those that it needs, and the others will be garbage
// collected.
func (p *pieceImport) addUnchecked(shard uint32) {
	for _, f := range p.found {
		if f.Blob.Shard() == shard {
			p.files = append(p.files, f)
		}
	}
}

func idOf(record *kvdv1.Piece, copyID uint64) piece.ID {
	return piece.ID{
		Namespace: record.GetNamespaceId(),
		Blob:      layout.ValueID(record.GetBlobId()),
		First:     record.GetFirstChunk(),
		Copy:      copyID,
	}
}

// copyOf returns a surviving copy whose size and checksum match the record of a piece.
func (p *pieceImport) copyOf(record *kvdv1.Piece) (copyFile, bool) {
	for _, c := range record.GetCopies() {
		f, ok := p.found[idOf(record, c.GetId())]
		if ok && f.Size == record.GetSize() && f.Checksum == record.GetChecksum() {
			return f, true
		}
	}
	return copyFile{}, false
}

// lostKeys returns the keys of a namespace's queued writes that need one of the missing pieces.
func lostKeys(shard *fsm.Shard, namespace uint32, missing map[piece.ID]bool) (keys []string, err error) {
	queue := shard.Queue(namespace)
	var failure error
	err = queue.Scan(0, func(c *kvdv1.Change) bool {
		var copyable bool
		copyable, failure = queue.OriginCanCopy(c)
		if copyable || failure != nil {
			return failure == nil
		}
		var needed []*kvdv1.Piece
		needed, failure = queue.PiecesToSend(c)
		if slices.ContainsFunc(needed, func(record *kvdv1.Piece) bool { return missing[idOf(record, 0)] }) {
			keys = append(keys, string(layout.WriteBackName(c.GetKey())))
		}
		return failure == nil
	})
	return keys, errors.Join(err, failure)
}

// install puts the chosen copies into the new data directory. It uses hard links where it can,
// which is safe because sealed copies never change.
func (p *pieceImport) install(ctx context.Context, dataDir, clusterID string) error {
	if len(p.files) == 0 {
		return nil
	}
	dir := piece.Dir(dataDir, clusterID)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	for _, f := range p.files {
		if err := errors.Join(ctx.Err(), vfs.LinkOrCopy(fsutil.Private, f.path, filepath.Join(dir, f.Name()))); err != nil {
			return err
		}
	}
	return errors.Join(fsutil.SyncDir(fsutil.Private, dir), fsutil.SyncDir(fsutil.Private, filepath.Dir(dir)))
}
