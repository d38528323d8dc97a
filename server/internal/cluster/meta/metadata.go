package meta

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// metadataWait is how long a server waits for the meta group's state to change before it answers a
// cache node's GetMetadata request without new state.
const metadataWait = time.Second

// A scanFunc calls f for each stored record of a kind, in key order, until f returns false.
type scanFunc func(kind byte, f func(key, value []byte) (bool, error)) error

// readMetadata decodes the whole state of the meta group, which is at the given Raft log index.
func readMetadata(index uint64, scan scanFunc) (md *kvdv1.Metadata, err error) {
	md = &kvdv1.Metadata{Index: index, Shards: map[uint32]*kvdv1.ShardRecord{}}
	if md.Namespaces, err = readRecords(scan, auxNamespace, decodeNamespace); err != nil {
		return nil, err
	}
	lastID, err := readRecords(scan, auxLastID, decodeNamespace)
	if err != nil {
		return nil, err
	}
	md.LastNamespaceId = highestID(lastID)
	drops, err := readRecords(scan, auxDrops, decodeDrops)
	if err != nil {
		return nil, err
	}
	md.Drops = cmp.Or(drops...)
	if md.Tokens, err = readRecords(scan, auxToken, decodeToken); err != nil {
		return nil, err
	}
	if md.Nodes, err = readRecords(scan, auxNode, decodeNode); err != nil {
		return nil, err
	}
	leases, err := readRecords(scan, auxLease, decodeLease)
	if err != nil {
		return nil, err
	}
	md.Lease = cmp.Or(leases...)
	formats, err := readRecords(scan, auxFormat, decodeUint32)
	if err != nil {
		return nil, err
	}
	md.EntryFormat = cmp.Or(formats...)
	err = scan(auxShard, func(key, value []byte) (bool, error) {
		r, err := decodeShardRecord(key, value)
		if err == nil {
			md.Shards[binary.BigEndian.Uint32(key)] = r
		}
		return err == nil, err
	})
	return md, err
}

// readRecords decodes all records of a kind, in key order.
func readRecords[R any](scan scanFunc, kind byte, decode func(key, value []byte) (R, error)) ([]R, error) {
	var all []R
	err := scan(kind, func(key, value []byte) (bool, error) {
		rec, err := decode(key, value)
		all = append(all, rec)
		return err == nil, err
	})
	return all, err
}

// install replaces the in-memory namespaces, tokens, shard map and registry with the ones in md.
// The caller must not modify md afterward.
func (s State) install(md *kvdv1.Metadata) {
	s.Namespaces.set(md.GetNamespaces(), md.GetLastNamespaceId(), md.GetDrops())
	s.Tokens.set(md.GetTokens())
	s.Shards.set(md.GetShards())
	s.StateLease.known.Store(md.GetLease())
	s.Registry.entryFormat.Store(md.GetEntryFormat())
	s.Registry.set(md.GetIndex(), md.GetNodes())
}

// GetMetadata implements kvdv1.PeerServer. It waits briefly for the meta group's state to be newer
// than the caller's, and returns the whole state if it is. The caller must already have been
// verified as a member.
func (c *Client) GetMetadata(ctx context.Context, req *kvdv1.GetMetadataRequest) (*kvdv1.GetMetadataResponse, error) {
	if c.Store == nil {
		return nil, rpcerr.NoReplica(0)
	}
	ctx, cancel := context.WithTimeout(ctx, metadataWait)
	defer cancel()
	changed := c.Machine.WaitApplied(ctx, req.GetIndex()+1) == nil
	resp := &kvdv1.GetMetadataResponse{LeaderNode: uint64(c.Group.Status().Leader)}
	if !changed {
		return resp, nil
	}
	var err error
	if resp.Metadata, err = c.metadata(); err != nil {
		return nil, rpcerr.FromEngine(err)
	}
	return resp, nil
}

// metadata returns the whole state of this node's replica of the meta group. It caches the result,
// because every cache node asks for the same state after each change.
func (c *Client) metadata() (*kvdv1.Metadata, error) {
	if md := c.lastRead.Load(); md.GetIndex() >= c.Machine.AppliedIndex() {
		return md, nil
	}
	snap, err := c.Store.OpenSnapshot()
	if err != nil {
		return nil, err
	}
	md, err := readMetadata(snap.Meta().Applied, snap.Aux)
	if err := errors.Join(err, snap.Close()); err != nil {
		return nil, err
	}
	c.lastRead.Store(md)
	return md, nil
}
