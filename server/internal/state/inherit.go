package state

import (
	"context"
	"errors"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

// Settings say where in a bucket or directory a cluster's saved states are, each as a canonical
// URL or "".
type Settings struct {
	Stores []origin.Store
	// Name is where the cluster saves its own state.
	Name string
	// From is where another cluster has saved its metadata. This cluster never writes there. A new
	// cluster copies the definitions of the read-only namespaces from there, unless a snapshot of
	// metadata has already been saved under Name.
	From string
}

// Validate checks the names. It performs no I/O.
func (s Settings) Validate() error {
	for _, name := range []string{s.Name, s.From} {
		if name == "" {
			continue
		}
		if _, err := objecturl.ParseDir(name); err != nil {
			return fmt.Errorf("--state or --state-from: %w", err)
		}
		st, err := openStore(s.Stores, name)
		if err != nil {
			return err
		}
		st.close()
	}
	if s.Name != "" && s.From != "" && objecturl.Overlap(s.Name, s.From) {
		return fmt.Errorf("--state %s and --state-from %s overlap; give each its own prefix", s.Name, s.From)
	}
	return nil
}

// checkNoOverlap returns a status error if the origin of ns overlaps the prefix of a saved cluster
// state, because the namespace's clients could then read or write that state.
func (s Settings) checkNoOverlap(ns *kvdv1.NamespaceInfo) error {
	for _, name := range []string{s.Name, s.From} {
		if name != "" && ns.GetOrigin() != "" && objecturl.Overlap(name, ns.GetOrigin()) {
			return rpcerr.Invalid("%s overlaps the cluster's state %s, which clients must not reach; "+
				"give each its own prefix", ns.GetOrigin(), name)
		}
	}
	return nil
}

// Inherit prepares the spec of a cluster that is about to be created. It copies the hash seed and
// the number of shards from the state, which makes the cluster a successor of those that used the
// state before. It creates the state if there is none. An error wraps ErrInvalid if retrying cannot
// help.
func (s Settings) Inherit(ctx context.Context, spec *kvdv1.ClusterSpec) error {
	err := errSuperseded
	for errors.Is(err, errSuperseded) && ctx.Err() == nil {
		err = s.inherit(ctx, spec)
	}
	if errors.Is(err, origin.ErrDenied) || errors.Is(err, origin.ErrMisconfigured) {
		return fmt.Errorf("the state %w: %w", ErrInvalid, err)
	}
	return err
}

func (s Settings) inherit(ctx context.Context, spec *kvdv1.ClusterSpec) error {
	spec.State = s.Name
	if s.Name == "" {
		return s.inheritSource(ctx, spec)
	}
	own, err := openStore(s.Stores, s.Name)
	if err != nil {
		return err
	}
	defer own.close()
	r, err := own.newestOrPrepare(ctx)
	if err != nil {
		return err
	}
	if _, err := own.verify(ctx, r); err != nil {
		return err
	}
	if r.GetSnapshot() == nil {
		if err := s.inheritSource(ctx, spec); err != nil {
			return err
		}
	}
	// The bucket has no saved state yet. Create its first record now, with this cluster's seed for
	// hashing keys. If several clusters start at once, only one creation succeeds, and the others
	// retry and adopt the seed in that record.
	if r == nil {
		r = firstRecord(spec)
		if err := own.append(ctx, r); err != nil {
			return err
		}
	}
	spec.HashSeed = r.GetHashSeed()
	spec.Shards = r.GetShards()
	spec.Generation = r.GetGeneration() + 1
	return nil
}

func firstRecord(spec *kvdv1.ClusterSpec) *kvdv1.StateRecord {
	return &kvdv1.StateRecord{Number: 1, HashSeed: spec.GetHashSeed(), Shards: spec.GetShards(), Released: true}
}

// inheritSource verifies the saved state that the new cluster is to copy (--state-from), if any,
// and records its name in spec. The cluster keeps its own hash seed, on which the keys of cached
// chunks depend. Two clusters that copy one state can later give the same ID to different
// namespaces, and with the same seed those namespaces' chunk keys would collide.
func (s Settings) inheritSource(ctx context.Context, spec *kvdv1.ClusterSpec) error {
	if s.From == "" {
		return nil
	}
	source, err := openStore(s.Stores, s.From)
	if err != nil {
		return err
	}
	defer source.close()
	r, err := source.newestToCopy(ctx)
	if err != nil {
		return err
	}
	spec.StateFrom = s.From
	_, err = source.verify(ctx, r)
	return err
}

func (s *store) newestToCopy(ctx context.Context) (*kvdv1.StateRecord, error) {
	r, err := s.newest(ctx)
	if r == nil && err == nil {
		return nil, s.invalid("the prefix has no state; check its spelling, or create one with kvd start --state %s",
			s.name)
	}
	return r, err
}
