package server

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"time"

	"github.com/kvd-io/kvd/storage/piece"
)

// lockWriteDirs makes sure that no other node uses the write directories, whose copies belong to whichever
// node has them. A drive that does not work is left to the health check.
func (n *Node) lockWriteDirs() error {
	for _, dir := range n.cfg.WriteDirs {
		if n.cfg.FS.MkdirAll(dir, 0o700) != nil {
			continue
		}
		lock, err := n.cfg.FS.Lock(filepath.Join(dir, "pieces.lock"))
		if _, cannotOpen := errors.AsType[*fs.PathError](err); cannotOpen {
			continue
		}
		if err != nil {
			return configError(fmt.Errorf("lock --write-dir %s: %w; name it once, and give each node its own", dir, err))
		}
		n.writeDirLocks = append(n.writeDirLocks, lock)
	}
	return nil
}

// openPieces opens the node's copies of pieces.
func (n *Node) openPieces() {
	dirs := slices.Clone(n.cfg.WriteDirs)
	if len(dirs) == 0 {
		dirs = []string{n.cfg.DataDir}
	}
	for i, dir := range dirs {
		dirs[i] = piece.Dir(dir, n.ClusterID())
	}
	// A recovery puts copies into the data directory, and so did the node before it had write directories.
	old := piece.Dir(n.cfg.DataDir, n.ClusterID())
	if slices.Contains(dirs, old) {
		old = ""
	}
	n.pieces = piece.Open(piece.Config{
		Dirs:   dirs,
		OldDir: old,
		FS:     n.cfg.FS,
		// This is where a node that has run out of space accepts writes again.
		MinFree: int64(n.cfg.MinFreeDisk + n.cfg.MinFreeDisk/2),
		Logger:  n.log,
	})
}

// lowDataDisk is the free space below which the data directory limits the written values that a node keeps,
// even if it has only the small ones.
const lowDataDisk = 1 << 30

// roomForWrites returns how many more bytes of written values the node can store.
func (n *Node) roomForWrites() uint64 {
	available := n.disk.Available()
	drives := slices.DeleteFunc(n.pieces.Drives(), func(d piece.Drive) bool { return d.Fault != nil })
	// Dropping values would not repair a drive.
	if len(n.cfg.WriteDirs) == 0 || len(drives) == 0 || available < lowDataDisk {
		return available
	}
	var total uint64
	for _, d := range drives {
		total += uint64(d.Available)
	}
	return total
}

// runCopySweeper periodically deletes the copies that no piece names.
func (n *Node) runCopySweeper(ctx context.Context) {
	every(ctx, n.cfg.Clock, min(n.cfg.ChunkGrace/4, maxSweepInterval), func() {
		if err := n.holder.Sweep(ctx); err != nil && ctx.Err() == nil {
			n.log.Info("failed to delete unused copies of written data; will retry", "err", err)
		}
	})
}

// runLeftoverSweeper finds the copies that the node had in an earlier cluster, and deletes them in time.
func (n *Node) runLeftoverSweeper(ctx context.Context) {
	sweep := func() {
		if err := n.pieces.SweepLeftovers(ctx, n.members.Clock().Now()); err != nil && ctx.Err() == nil {
			n.log.Warn("failed to delete the written data of another cluster; will retry", "err", err)
		}
	}
	sweep()
	every(ctx, n.cfg.Clock, time.Minute, sweep)
}
