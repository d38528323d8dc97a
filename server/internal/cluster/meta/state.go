package meta

import (
	"encoding/binary"
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
)

// Kinds of records that the meta group keeps in the storage engine, shown as key -> value.
const (
	auxNamespace = 'n' // namespace ID -> NamespaceInfo
	auxLastID    = 'i' // empty key -> NamespaceInfo with the highest ID issued, to prevent reuse
	auxDrops     = 'd' // empty key -> NamespaceDrops
	auxToken     = 't' // token ID -> TokenRecord
	auxNode      = 'm' // node ID -> NodeRecord
	auxLastNode  = 'l' // empty key -> highest node ID issued when a NodeRecord was last deleted
	auxShard     = 's' // shard number -> ShardRecord
	auxLease     = 'k' // empty key -> StateLease
	auxFormat    = 'f' // empty key -> the newest Command.Format that may be proposed
	auxWritten   = 'w' // entry of a dirset.Set of URLs -> empty
	auxWrittenN  = 'W' // empty key -> the number of auxWritten records
)

// State is the state of the meta group. It implements fsm.Applier.
type State struct {
	Namespaces *Namespaces
	Tokens     *Tokens
	Registry   *Registry
	Shards     *ShardMap
	StateLease *StateLease
	Store      *engine.Group
}

// Bootstrap adds the initial state of a new cluster to b.
func Bootstrap(b *engine.Batch, m *kvdv1.ClusterSpec) error {
	for _, node := range m.GetNodes() {
		if err := putNode(b, node); err != nil {
			return err
		}
	}
	ns := &kvdv1.NamespaceInfo{Id: defaultNamespaceID, Name: DefaultNamespace, OneSided: true}
	return putRecord(b, auxNamespace, uint32Key(ns.GetId()), ns)
}

// ResetMembers replaces the registry and the shard map in b with those of the new cluster that the
// spec describes.
func ResetMembers(b *engine.Batch, m *kvdv1.ClusterSpec) (err error) {
	for _, kind := range []byte{auxNode, auxLastNode, auxShard} {
		err = errors.Join(err, b.ScanAux(kind, nil, nil, func(key, _ []byte) (bool, error) {
			return true, b.DeleteAux(kind, key)
		}))
	}
	for _, node := range m.GetNodes() {
		err = errors.Join(err, putNode(b, node))
	}
	return err
}

// Load rebuilds the in-memory metadata from the storage engine, at startup and after a Raft
// snapshot is installed.
func (s State) Load(m engine.Meta) error {
	md, err := readMetadata(m.Applied, func(kind byte, f func(key, value []byte) (bool, error)) error {
		return s.Store.ScanAux(kind, nil, nil, f)
	})
	if err == nil {
		s.install(md)
	}
	return err
}

// Validate returns engine.ErrCorrupt for an item of a Raft snapshot that Load would reject.
func (State) Validate(it engine.Item) (err error) {
	switch it.Aux {
	case auxNamespace, auxLastID:
		_, err = decodeNamespace(it.Key, it.Value)
	case auxDrops:
		_, err = decodeDrops(it.Key, it.Value)
	case auxFormat, auxWrittenN:
		_, err = decodeUint32(it.Key, it.Value)
	case auxToken:
		_, err = decodeToken(it.Key, it.Value)
	case auxLastNode:
		_, err = decodeLastNode(it.Value)
	case auxNode:
		_, err = decodeNode(it.Key, it.Value)
	case auxLease:
		_, err = decodeLease(it.Key, it.Value)
	case auxShard:
		_, err = decodeShardRecord(it.Key, it.Value)
	}
	return err
}

// ApplyCommand applies cmd to the in-memory state and adds the same changes to b. The result is a
// NamespaceResult, TokenResult or NodeResult, nil for a ShardOp, or else whether cmd had an effect.
// It depends only on the Raft log, never on the local clock.
func (s State) ApplyCommand(b *engine.Batch, index uint64, cmd *kvdv1.Command) (any, error) {
	switch op := cmd.GetOp().(type) {
	case *kvdv1.Command_Node:
		return s.Registry.apply(b, index, cmd.GetLeaderUnixMs(), op.Node)
	case *kvdv1.Command_Shard:
		return nil, s.Shards.apply(b, op.Shard)
	case *kvdv1.Command_Upgrade:
		return s.Registry.upgrade(b, cmd.GetFormat(), op.Upgrade)
	case *kvdv1.Command_Remember:
		return true, remember(b, op.Remember.GetUrls(), maxWrittenDirs)
	}
	// The other commands can change the boundaries, among which the grants of expired tokens must not count.
	before := s.boundaries()
	if err := s.Tokens.deleteExpired(b, cmd.GetLeaderUnixMs()); err != nil {
		return nil, err
	}
	result, err := s.applyAccess(b, index, cmd)
	if err != nil {
		return nil, err
	}
	return result, s.Namespaces.updateReleased(b, before, s.boundaries())
}

func (s State) boundaries() Boundaries { return s.Namespaces.boundaries(s.Tokens.Infos()) }

// applyAccess applies a command that changes namespaces or tokens.
func (s State) applyAccess(b *engine.Batch, index uint64, cmd *kvdv1.Command) (any, error) {
	switch op := cmd.GetOp().(type) {
	case *kvdv1.Command_Namespace:
		return s.Namespaces.apply(b, s.boundaries(), op.Namespace)
	case *kvdv1.Command_Token:
		r, err := s.Tokens.apply(b, s.boundaries(), cmd.GetLeaderUnixMs(), op.Token)
		if op.Token.GetGrant() != nil {
			r.Index = index
		}
		return r, err
	case *kvdv1.Command_State:
		return s.applyState(b, op.State)
	}
	return nil, errUnsupported(cmd.GetOp())
}

func errUnsupported(op any) error {
	return fmt.Errorf("%w: unknown meta group command %T; upgrade kvd on this node", engine.ErrFormat, op)
}

func uint32Key(id uint32) []byte { return binary.BigEndian.AppendUint32(nil, id) }

func decodeUint32(_, value []byte) (uint32, error) {
	if len(value) != 4 {
		return 0, fmt.Errorf("%w: a number in the meta group has %d bytes", engine.ErrCorrupt, len(value))
	}
	return binary.BigEndian.Uint32(value), nil
}

func putRecord(b *engine.Batch, kind byte, key []byte, rec proto.Message) error {
	v, err := proto.Marshal(rec)
	if err != nil {
		return fmt.Errorf("encode %T: %w", rec, err)
	}
	return b.PutAux(kind, key, v)
}
