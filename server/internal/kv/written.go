package kv

import (
	"bytes"
	"context"
	"strings"
	"time"

	"github.com/dustin/go-humanize"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/auth"
	"github.com/kvd-io/kvd/server/internal/fsm"
	"github.com/kvd-io/kvd/server/internal/meta"
	"github.com/kvd-io/kvd/server/internal/replica"
	"github.com/kvd-io/kvd/server/internal/rpcerr"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/storage/origin"
)

// dirtyRetryDelay is how long a client waits before it repeats a write that met the dirty limit.
const dirtyRetryDelay = 100 * time.Millisecond

// These exceed what any origin has.
const (
	maxSourceBytes        = 1 << 50
	maxSourceVersionBytes = 1 << 10
)

// checkWrittenKey validates a layout.WrittenKey that a client wants to change.
func checkWrittenKey(ns *kvdv1.NamespaceInfo, key []byte) error {
	if !ns.GetWritable() || !bytes.HasPrefix(key, layout.WrittenKey(ns.GetId(), nil)) {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_INVALID_KEY, "keys that start with %q are reserved", layout.WrittenPrefix)
	}
	name := string(layout.WrittenName(key))
	if err := origin.CheckWriteKey(strings.TrimSuffix(name, "/")); err != nil {
		return rpcerr.New(kvdv1.ErrorDetail_REASON_INVALID_KEY, "origin %s cannot store %.256q: %v", ns.GetOrigin(), name, err)
	}
	return nil
}

// checkWrittenPut applies the rules for a namespace with an origin to a valid put of a written key.
func (s *Service) checkWrittenPut(ns *kvdv1.NamespaceInfo, op *kvdv1.PutOp) error {
	switch {
	case op.GetExpiresUnixMs() != 0:
		return rpcerr.Invalid("values in namespace %s cannot expire, because origin %s keeps them; omit the TTL", ns.GetName(), ns.GetOrigin())
	case len(op.GetSourceKey()) > layout.MaxKeySize:
		return rpcerr.Invalid("the source of a copy has a key of %d bytes", len(op.GetSourceKey()))
	case bytes.HasSuffix(op.GetKey(), []byte("/")) && len(op.GetValue()) > 0:
		return rpcerr.New(kvdv1.ErrorDetail_REASON_INVALID_KEY,
			"origin %s cannot store %.256q: a key that ends in a slash marks a directory, and must be empty",
			ns.GetOrigin(), layout.WrittenName(op.GetKey()))
	case op.GetSource() != nil:
		return nil // it brings no bytes
	case op.GetManifest():
		return nil // its upload was admitted when it began, and its chunks already take their space
	}
	return s.checkDirtyLimit(ns, op.GetKey())
}

// checkSource authorizes and validates a put that takes its value from a source.
func (s *Service) checkSource(ctx context.Context, p auth.Principal, ns *kvdv1.NamespaceInfo, req *kvdv1.PutRequest) error {
	if _, err := p.AuthorizeID(ctx, s.cfg.Namespaces, meta.RightRead, ns.GetId()); err != nil {
		return err
	}
	written := layout.WrittenKey(ns.GetId(), nil)
	source := req.GetSource()
	switch {
	case !layout.IsWrittenKey(req.GetKey()), !bytes.HasPrefix(req.GetSourceKey(), written):
		return rpcerr.Invalid("only the keys of a namespace that writes to an origin can have a source")
	case len(req.GetValue()) > 0, req.GetManifest():
		return rpcerr.Invalid("a put cannot have both a value and a source")
	case source.GetSize() < 0, source.GetSize() > maxSourceBytes, len(source.GetOriginVersion()) > maxSourceVersionBytes:
		return rpcerr.Invalid("the source of a put has an invalid size or version")
	case bytes.HasSuffix(req.GetKey(), []byte("/")) && !bytes.Equal(req.GetKey(), req.GetSourceKey()):
		return rpcerr.New(kvdv1.ErrorDetail_REASON_INVALID_KEY, "a key that ends in a slash marks a directory, and must be empty")
	}
	return nil
}

// checkDirtyLimit delays a write to a written key while its namespace is at the dirty limit. Writes that
// have been admitted can exceed the limit, so a value of any size can be written.
func (s *Service) checkDirtyLimit(ns *kvdv1.NamespaceInfo, key []byte) error {
	if !layout.IsWrittenKey(key) {
		return nil
	}
	r := s.cfg.Replicas.Get(s.ShardOf(key))
	if r == nil || r.ServedTerm() == 0 {
		return nil // the write is redirected
	}
	dirty := r.Usage(ns.GetId()).DirtyBytes
	if dirty < meta.DirtyLimit(ns) {
		return nil
	}
	return rpcerr.RetryAfter(kvdv1.ErrorDetail_REASON_DIRTY_LIMIT, dirtyRetryDelay,
		"namespace %s has %s that origin %s does not have yet, and its dirty limit is %s; kvctl -n %[1]s flush shows what they "+
			"wait for, and kvctl namespace set %[1]s --dirty-limit SIZE raises the limit",
		ns.GetName(), humanize.IBytes(uint64(dirty)), ns.GetOrigin(), humanize.IBytes(uint64(meta.DirtyLimit(ns))))
}

// arrival returns the position of the log in which a change of a written key will be queued. It is nil
// unless this node knows of all commits.
func (s *Service) arrival(key []byte) *kvdv1.Arrival {
	r := s.cfg.Replicas.Get(s.ShardOf(key))
	if r == nil {
		return nil
	}
	term := r.ServedTerm()
	if term == 0 {
		return nil
	}
	return &kvdv1.Arrival{Term: term, Commit: max(r.Raft.Status().Commit, r.MaxVisibleIndex())}
}

// Barrier returns the replica of a shard that this node leads, once its engine has every write that was
// acknowledged before the call. It performs no authorization.
func (s *Service) Barrier(ctx context.Context, shard uint32) (*replica.Replica, error) {
	r, err := s.replica(shard)
	if err != nil {
		return nil, err
	}
	return r, readLinearizable(ctx, r, func() error { return nil })
}

// prefixItem returns the item for the common prefix of the cursor's next key.
func (c *cursor) prefixItem(prefix []byte) (item *kvdv1.ListResponse_Item, err error) {
	item = &kvdv1.ListResponse_Item{Key: prefix, IsPrefix: true}
	if fsm.IsTombstone(c.items[0].Value) {
		item.Deleted, err = c.onlyTombstones(prefix)
	}
	return item, err
}

// onlyTombstones reports whether all keys with a prefix are deleted.
func (c *cursor) onlyTombstones(prefix []byte) (bool, error) {
	options := engine.ListOptions{
		Prefix: prefix, KeysOnly: true, KeepFlags: layout.FlagManifest, Limit: listDefaultLimit, MaxBytes: listMaxBytes,
	}
	for {
		items, more, err := c.replica.Store.List(c.namespace, options)
		if err != nil {
			return false, readError(c.replica, err)
		}
		for _, it := range items {
			if !fsm.IsTombstone(it.Value) {
				return false, nil
			}
			options.StartAfter = it.Key
		}
		if !more {
			return true, nil
		}
	}
}
