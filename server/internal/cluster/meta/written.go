package meta

import (
	"context"
	"slices"
	"strings"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/engine"
)

// This file keeps the record of the directories that have ever been written through the cluster.
// Package ownership says what it is for. The record is a dirset.Set of URLs with one stored key for
// each entry. It is not part of the metadata that nodes keep in memory.

const (
	// maxWrittenDirs bounds the record. Beyond it, a new directory is merged with its closest neighbors
	// into the tree of their common ancestor.
	maxWrittenDirs = 100_000
	// writtenFormat is the Command.Format that has added the record.
	writtenFormat = 1
)

// RememberWritten adds directories to the record. It fails until all servers can apply that change.
func (c *Client) RememberWritten(ctx context.Context, dirs *kvdv1.WrittenDirs) (*kvdv1.RememberResponse, error) {
	return Serve(ctx, c, kvdv1.Ownership_Remember_FullMethodName, dirs, c.rememberWritten)
}

func (c *Client) rememberWritten(ctx context.Context, dirs *kvdv1.WrittenDirs) (*kvdv1.RememberResponse, error) {
	// Each change of the meta group makes all cache nodes fetch the metadata, so known entries are left out.
	unknown := &kvdv1.WrittenDirs{}
	for _, entry := range dirs.GetUrls() {
		known, err := isRemembered(c.Store, entry)
		if err != nil {
			return nil, rpcerr.FromEngine(err)
		}
		if !known {
			unknown.Urls = append(unknown.Urls, entry)
		}
	}
	if len(unknown.Urls) == 0 {
		return &kvdv1.RememberResponse{}, nil
	}
	if err := c.Upgrade(ctx); err != nil {
		return nil, err
	}
	cmd := &kvdv1.Command{Format: writtenFormat, Op: &kvdv1.Command_Remember{Remember: unknown}}
	_, err := Propose[bool](ctx, c, cmd, "the written directories may or may not have been recorded")
	return &kvdv1.RememberResponse{}, err
}

// FindRemembered reports, linearizably, whether the record contains any URL with a prefix.
func (c *Client) FindRemembered(
	ctx context.Context, req *kvdv1.FindRememberedRequest,
) (*kvdv1.FindRememberedResponse, error) {
	return Serve(ctx, c, kvdv1.Ownership_FindRemembered_FullMethodName, req, c.findRemembered)
}

func (c *Client) findRemembered(
	ctx context.Context, req *kvdv1.FindRememberedRequest,
) (*kvdv1.FindRememberedResponse, error) {
	if err := c.Barrier(ctx); err != nil {
		return nil, err
	}
	found, err := overlapsRemembered(c.Store, req.GetPrefix())
	if err != nil {
		return nil, rpcerr.FromEngine(err)
	}
	return &kvdv1.FindRememberedResponse{Found: found}, nil
}

// An auxReader is an engine.Group or an engine.Batch.
type auxReader interface {
	GetAux(kind byte, key []byte) ([]byte, bool, error)
	ScanAux(kind byte, prefix, start []byte, f func(key, value []byte) (bool, error)) error
}

// isRemembered reports whether the record has an entry, or the tree of one of its ancestors.
func isRemembered(r auxReader, entry string) (bool, error) {
	candidates := []string{entry}
	for _, dir := range dirset.Ancestors(entry) {
		candidates = append(candidates, dirset.TreeOf(dir))
	}
	for _, candidate := range candidates {
		if _, found, err := r.GetAux(auxWritten, []byte(candidate)); found || err != nil {
			return found, err
		}
	}
	return false, nil
}

// overlapsRemembered is like dirset.Set.Overlaps for the record.
func overlapsRemembered(r auxReader, prefix string) (bool, error) {
	if found, err := isRemembered(r, dirset.Dir(prefix)); found || err != nil {
		return found, err
	}
	return hasRememberedUnder(r, prefix)
}

func hasRememberedUnder(r auxReader, prefix string) (found bool, err error) {
	err = r.ScanAux(auxWritten, []byte(prefix), nil, func(_, _ []byte) (bool, error) {
		found = true
		return false, nil
	})
	return found, err
}

// remember adds entries to the record, which then has at most limit of them.
func remember(b *engine.Batch, entries []string, limit uint32) error {
	var count uint32
	stored, found, err := b.GetAux(auxWrittenN, nil)
	if found {
		count, err = decodeUint32(nil, stored)
	}
	if err != nil {
		return err
	}
	for _, entry := range entries {
		known, err := isRemembered(b, entry)
		if err != nil {
			return err
		}
		if known {
			continue
		}
		if count >= limit {
			if entry, err = widen(b, entry); err != nil {
				return err
			}
		}
		removed, err := removeCovered(b, entry)
		if err != nil {
			return err
		}
		if err := b.PutAux(auxWritten, []byte(entry), nil); err != nil {
			return err
		}
		count = count - removed + 1
	}
	return b.PutAux(auxWrittenN, nil, uint32Key(count))
}

// widen returns the smallest tree that covers both an entry and one that the record has.
func widen(r auxReader, entry string) (string, error) {
	for _, dir := range slices.Backward(dirset.Ancestors(entry)) {
		if found, err := hasRememberedUnder(r, dir); found || err != nil {
			return dirset.TreeOf(dir), err
		}
	}
	return entry, nil // the record is empty
}

// removeCovered removes the entries that are inside entry, if entry is a tree, and returns their number.
func removeCovered(b *engine.Batch, entry string) (removed uint32, err error) {
	if strings.HasSuffix(entry, "/") {
		return 0, nil
	}
	err = b.ScanAux(auxWritten, []byte(dirset.Dir(entry)), nil, func(key, _ []byte) (bool, error) {
		removed++
		return true, b.DeleteAux(auxWritten, key)
	})
	return removed, err
}
