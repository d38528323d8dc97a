package session

import (
	"bytes"
	"errors"
	"fmt"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/storage/layout"
)

// Namespace holds the parameters that all nodes must agree on. Only the elements of the shard slice
// are mutable.
type Namespace struct {
	ID         uint32
	Name       string
	Prefix     string          // of the keys under the URL that the client has asked for, if any
	directory  []byte          // Prefix, or nothing if the client's URL is derived
	targets    [][]byte        // the TargetPrefix of each of Config.Targets
	Origin     string          // empty for a replicated namespace
	NestedURLs []string        // see core.Client.NestedURLs
	GrantedURL string          // see core.Client.GrantedURL
	WritesBack bool            // has an origin, to which this client writes
	Unconfined bool            // reads follow symbolic links that leave the origin
	Timeline   *kvdv1.Timeline // of the client's first session; sent with every change and flush
	Endpoint   string          // of the origin's service; empty for a provider's public one
	Immutable  bool
	Evicts     bool
	OneSided   bool
	Seed       uint64
	Shards     uint32
	maxKey     int
	maxName    int // of a new object in the origin, if WritesBack
	MaxValue   int
	ChunkGrace time.Duration // how long a replaced large value stays readable without a hold
	shardState []Shard       // indexed by shard ID; element 0 is unused
}

// DirectNamespace describes a writable URL without a cluster, whose keys have at most maxName bytes.
func DirectNamespace(url string, maxName int) *Namespace {
	return &Namespace{Name: url, Origin: url, WritesBack: true, maxName: maxName}
}

// Source says where the namespace's chunks come from, for the message of a timeout.
func (ns *Namespace) Source() string {
	if ns.Origin == "" {
		return "reading chunks"
	}
	return "cache of " + ns.Origin
}

// HitsAreCurrent reports whether a value that any replica has is the key's current one. An immutable key can
// get another value after an eviction.
func (ns *Namespace) HitsAreCurrent() bool { return ns.Immutable && !ns.Evicts }

// Shard returns the shard with the given ID. IDs start at 1.
func (ns *Namespace) Shard(id uint32) *Shard { return &ns.shardState[id] }

// HashKey returns the key's hash and shard.
func (ns *Namespace) HashKey(key []byte) (layout.KeyHash, *Shard) {
	h := layout.HashKey(ns.Seed, key)
	return h, &ns.shardState[h.Shard(ns.Shards)]
}

// StoredKey returns the key under which a write to key is stored.
func (ns *Namespace) StoredKey(key []byte) []byte {
	if ns.Origin != "" {
		return layout.WriteBackKey(ns.ID, key)
	}
	return key
}

// TargetPrefix returns the prefix of the keys that one of Config.Targets stands for.
func (ns *Namespace) TargetPrefix(target string) []byte {
	if target == dirset.Dir(target) {
		return []byte(ns.Prefix + target)
	}
	return []byte(layout.ExactPrefix(ns.Prefix + target))
}

// DirectoryOf returns the directory that the client declares when it changes a key.
func (ns *Namespace) DirectoryOf(key []byte) []byte {
	for _, prefix := range ns.targets {
		if layout.NameHasPrefix(key, prefix) {
			return prefix
		}
	}
	return ns.directory
}

// CheckKey returns kvd.ErrInvalid if applications cannot use the key.
func (ns *Namespace) CheckKey(key []byte) error {
	switch limit := ns.maxKey; {
	case len(key) == 0:
		return fmt.Errorf("%w: empty key: keys must be 1 to %d bytes", kvd.ErrInvalid, ns.keyLimit())
	case len(key) > layout.MaxKeySize || (limit > 0 && len(key) > limit):
		return fmt.Errorf("%w: key of %d bytes exceeds the limit of %d", kvd.ErrKeyTooLong, len(key), ns.keyLimit())
	case layout.IsChunkKey(key):
		return fmt.Errorf("%w: keys that start with %d 0xff bytes are reserved", kvd.ErrInvalid, len(layout.ChunkPrefix))
	}
	return nil
}

func (ns *Namespace) keyLimit() int {
	if limit := ns.maxKey; limit > 0 && limit < layout.MaxKeySize {
		return limit
	}
	return layout.MaxKeySize
}

// CheckNewName returns kvd.ErrInvalidKey if the namespace writes to an origin that cannot store key.
func (ns *Namespace) CheckNewName(key []byte) error {
	if !ns.WritesBack {
		return nil
	}
	name := string(bytes.TrimSuffix(key, []byte("/")))
	err := layout.CheckNewName(name, ns.maxName)
	if err == nil {
		return nil
	}
	class := kvd.ErrInvalidKey
	if errors.Is(err, layout.ErrNameTooLong) {
		class = kvd.ErrKeyTooLong
	}
	return fmt.Errorf("%w: %s cannot store %.256q: %v", class, ns.Origin, key, err)
}
